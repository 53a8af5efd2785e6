//! `--selector` and `--watch`, which the commands for lists share.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;
use serde_json::Value;

use crate::failure::{Failure, FailureKind};
use crate::globals::Globals;
use crate::output;

const INTERVAL: Duration = Duration::from_secs(1);

#[derive(clap::Args, Debug)]
pub struct ListFlags {
    /// Only rows where each KEY=VALUE or KEY!=VALUE holds; a key is a label or a field of the JSON output
    #[arg(short = 'l', long, value_name = "KEY=VALUE,...", value_delimiter = ',', value_parser = condition)]
    selector: Vec<(String, bool, String)>,

    /// Print the list again whenever it changes; with JSON, one line each time
    #[arg(short, long)]
    pub watch: bool,
}

fn condition(text: &str) -> Result<(String, bool, String), String> {
    let (key, value) = text
        .split_once('=')
        .filter(|(key, _)| !matches!(*key, "" | "!"))
        .ok_or("expected KEY=VALUE or KEY!=VALUE, for example zone=a")?;
    Ok((
        key.trim_end_matches('!').trim().to_owned(),
        !key.ends_with('!'),
        value.trim_start_matches('=').trim().to_owned(),
    ))
}

impl ListFlags {
    pub fn has_selector(&self) -> bool {
        !self.selector.is_empty()
    }

    pub fn selects(&self, row: &impl Serialize, labels: Option<&BTreeMap<String, String>>) -> bool {
        let field = |key| {
            serde_json::to_value(row)
                .ok()?
                .get(key)
                .map(|value| value.as_str().map_or_else(|| value.to_string(), str::to_owned))
        };
        self.selector.iter().all(|(key, equal, value)| {
            (labels.and_then(|labels| labels.get(key).cloned()).or_else(|| field(key)).as_ref() == Some(value))
                == *equal
        })
    }

    pub async fn print<T: Serialize>(
        &self,
        globals: &Globals,
        mut fetch: impl AsyncFnMut() -> Result<Vec<T>, Failure>,
        table: impl Fn(&[T]) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let (mut rows, mut printed) = (fetch().await?, Value::Null);
        if !self.watch {
            return if globals.json() { output::json(&rows) } else { table(&rows) };
        }
        loop {
            if std::mem::replace(&mut printed, serde_json::json!(rows)) != printed {
                match globals.json() {
                    true => output::json_line(&rows)?,
                    false => output::next_screen().and_then(|()| table(&rows))?,
                }
            }
            tokio::time::sleep(INTERVAL).await;
            match fetch().await {
                Err(failure) if failure.kind() == FailureKind::Unreachable => {
                    output::message!("warning: {}; retrying", failure.message())
                }
                fetched => rows = fetched?,
            }
        }
    }
}
