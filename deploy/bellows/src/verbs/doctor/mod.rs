//! `bellows doctor`.

mod accounts;
mod bundle;
mod cluster;
#[cfg(feature = "server")]
mod server;
#[cfg(feature = "server")]
mod swap;

use std::path::PathBuf;

use serde::Serialize;

use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Table};

/// Check this server and the cluster, and name the remedy for each problem
///
/// The checks of kernel and firewall need root. It exits with 1 if a check fails; warnings do not count. The client-only build checks only the cluster.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Example:\n  bellows doctor --bundle support.tar\n\nJSON: a list of {check, result: ok|warning|failed, found, remedy}"
)]
pub struct DoctorArgs {
    /// Folder whose disk is checked
    #[cfg(feature = "server")]
    #[arg(long, value_name = "FOLDER", default_value = "/var/lib/bellows")]
    state: PathBuf,
    /// Also write a tar archive with the results, lists and events. It has no keys, secrets, app files or logs
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
}

#[derive(Serialize)]
struct Finding {
    check: String,
    result: &'static str,
    found: String,
    remedy: String,
}

impl Finding {
    fn new(check: &str, passed: bool, found: impl Into<String>, remedy: impl Into<String>) -> Self {
        let (result, remedy) = if passed { ("ok", String::new()) } else { ("failed", remedy.into()) };
        Self { check: check.to_owned(), result, found: found.into(), remedy }
    }

    fn at_worst_a_warning(self) -> Self {
        if self.result == "ok" { self } else { Self { result: "warning", ..self } }
    }
}

pub async fn run(arguments: DoctorArgs, globals: &Globals) -> Result<(), Failure> {
    let mut findings = Vec::new();
    #[cfg(feature = "server")]
    findings.extend(server::check(&arguments.state));
    findings.extend(cluster::check(globals).await);
    let mut table = Table::new(&["CHECK", "RESULT", "FOUND"]);
    for Finding { check, result, found, remedy } in &findings {
        table.row(vec![
            check.clone(),
            result.to_string(),
            if remedy.is_empty() { found.clone() } else { format!("{found}; {remedy}") },
        ]);
    }
    if globals.json() {
        output::json(&findings)?
    } else {
        table.print("Nothing was checked.")?
    }
    if let Some(path) = &arguments.bundle {
        bundle::write(path, &findings, globals)
            .await
            .map_err(|failure| failure.context(&format!("cannot write {}", path.display())))?;
    }
    match findings.iter().filter(|finding| finding.result == "failed").count() {
        0 => Ok(()),
        failed => Err(Failure::failed(format!("{failed} of {} checks failed", findings.len()))),
    }
}
