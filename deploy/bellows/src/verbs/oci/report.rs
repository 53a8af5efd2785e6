//! Writes errors and warnings to standard error and to the caller's log file.

use std::fs::OpenOptions;
use std::io::Write;
use std::path::{Path, PathBuf};

use bellows_runtime::oci::OciError;
use bellows_types::error_chain;
use serde_json::json;

use super::arguments::LogFormat;
use crate::output;

pub struct Report {
    log: Option<PathBuf>,
    format: LogFormat,
}

impl Report {
    pub fn new(log: Option<&Path>, format: LogFormat) -> Self {
        Self { log: log.map(Path::to_owned), format }
    }

    pub fn error(&self, error: &anyhow::Error) {
        self.tell("error", &error_chain(error.as_ref()));
    }

    pub fn warning(&self, error: &OciError) {
        self.tell("warning", &error_chain(error));
    }

    #[expect(clippy::disallowed_methods, reason = "answers podman and containerd in the formats of runc")]
    fn tell(&self, level: &str, message: &str) {
        let mut stderr = std::io::stderr();
        let written = writeln!(stderr, "bellows-oci: {level}: {}", output::escape::text(message));
        let Some(path) = &self.log else { return };
        let time = jiff::Timestamp::now().to_string();
        let line = match self.format {
            LogFormat::Json => json!({"level": level, "msg": message, "time": time}).to_string(),
            LogFormat::Text => format!("time={time:?} level={level} msg={message:?}"),
        };
        let opened = OpenOptions::new().create(true).append(true).open(path);
        if let Err(error) = opened.and_then(|mut file| writeln!(file, "{line}"))
            && written.is_ok()
        {
            output::message!("bellows-oci: warning: cannot write the log {}: {error}", path.display());
        }
    }
}
