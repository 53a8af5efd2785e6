//! `bellows agent --check`.

use bellows_runtime::check::{self, CheckConfig};
use bellows_runtime::handle::Feature;
use serde_json::json;

use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::Table;
use crate::{dev, execution, output};

/// Must run before the process has threads, so that Ctrl-C waits until the check has removed its containers.
pub fn run(config: &CheckConfig, globals: &Globals) -> Result<(), Failure> {
    let features = check::run(config);
    if globals.json() {
        output::json(&features.iter().map(view).collect::<Vec<_>>())?;
    } else {
        print_table(&features)?;
    }
    // Without root, the kernel seems to lack nearly everything.
    execution::require_root("`bellows agent --check`")?;
    judge(&features)
}

/// Fails if a required feature is missing. Warns of the optional ones that an administrator can add.
pub fn judge(features: &[Feature]) -> Result<(), Failure> {
    for one in features.iter().filter(|one| !one.required && !one.mend.is_empty()) {
        if let Err(cause) = &one.found {
            let Feature { feature, needed_for, mend, .. } = one;
            output::message!("warning: this server lacks {feature} ({cause}; needed for {needed_for}): {mend}");
        }
    }
    dev::require_kernel(features)
}

fn view(one: &Feature) -> serde_json::Value {
    json!({
        "feature": one.feature,
        "found": one.found.is_ok(),
        "why": one.found.as_ref().err(),
        "how": one.found.as_ref().ok(),
        "needed_for": one.needed_for,
        "without": one.without,
        "mend": one.mend,
        "required": one.required,
    })
}

fn print_table(features: &[Feature]) -> Result<(), Failure> {
    let mut table = Table::new(&["FEATURE", "FOUND", "NEEDED FOR", "WITHOUT IT", "REQUIRED"]);
    for one in features {
        let found = one.found.as_ref().map_or_else(|why| format!("no: {why}"), String::clone);
        let required = if one.required { "yes" } else { "no" };
        table.row(vec![one.feature.clone(), found, one.needed_for.clone(), one.without.clone(), required.to_owned()]);
    }
    table.print("There are no features to check.")
}
