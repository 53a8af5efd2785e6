//! Loads app files for commands. `bellows_appfile` parses them.

mod text;

use std::path::Path;

use bellows_appfile::parse;
use bellows_proto::types::AppSpec;

use crate::failure::{Failure, Problem};

/// Reads all apps of a file; `-` is standard input. Apps without a tenant get `tenant`.
pub fn load(path: &Path, tenant: &str) -> Result<Vec<AppSpec>, Failure> {
    let name = if path == Path::new("-") { "stdin".to_owned() } else { path.display().to_string() };
    let text = text::read(path, &name)?;
    parse(&name, &text, tenant).map_err(|problems| invalid_file(&name, problems))
}

/// Reads the node pools of a controller.
pub fn load_pools(path: &Path) -> Result<Vec<bellows_types::pool::PoolSpec>, Failure> {
    let name = path.display().to_string();
    bellows_appfile::parse_pools(&name, &text::read(path, &name)?).map_err(|problems| {
        Failure::usage(format!("{name} does not describe node pools correctly"))
            .problems(problems)
            .hint("`bellows pool --help` shows a complete pool")
    })
}

fn invalid_file(name: &str, problems: Vec<Problem>) -> Failure {
    let message = match problems.len() {
        1 => format!("{name} has a mistake; nothing was sent"),
        count => format!("{name} has {count} mistakes; nothing was sent"),
    };
    Failure::usage(message)
        .problems(problems)
        .hint("`bellows apply --help` shows a complete app file, `bellows schema` describes all fields")
}
