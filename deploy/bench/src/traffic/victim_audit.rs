//! Reads the agents' logs about stopped replicas and checks that idle ones were chosen.

use std::collections::BTreeMap;
use std::path::Path;

use bellows_cli::failure::Failure;

/// Agents write these lines at level `debug`.
pub const LOG: &str = "warn,bellows_agent::witness=debug";
const MARK: &str = "bellows_agent::witness:";

/// The log line about one replica.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Line {
    /// The time as text. All agents use the same clock and format, so that it can be compared.
    at: String,
    node: usize,
    busy: bool,
    /// Number of idle replicas of the app on this node, including this one.
    idle: u32,
    idle_others: u32,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct VictimAudit {
    /// Number of scale-downs.
    pub shrinks: u32,
    /// Scale-downs with fewer idle replicas than victims.
    pub tight: u32,
    /// Number of stopped replicas.
    pub stopped: u32,
    /// Stopped replicas that were busy.
    pub busy: u32,
    /// Busy ones that were stopped while another replica was idle.
    pub wrong: u32,
}

/// Checks the logs of scale-downs by `victims` replicas that started at these times.
pub fn judge(logs: &[&Path], began: &[String], victims: u32) -> Result<VictimAudit, Failure> {
    let mut lines = Vec::new();
    for (node, log) in logs.iter().enumerate() {
        let failed = |error: std::io::Error| Failure::failed(format!("cannot read {}: {error}", log.display()));
        let text = std::fs::read_to_string(log).map_err(failed)?;
        lines.extend(text.lines().filter_map(|line| read(line, node)));
    }
    lines.sort_by(|a, b| a.at.cmp(&b.at));
    let mut judgement = VictimAudit { shrinks: began.len() as u32, ..VictimAudit::default() };
    for (at, from) in began.iter().enumerate() {
        let within = |line: &&Line| line.at >= *from && began.get(at + 1).is_none_or(|to| line.at < *to);
        // The first line of each node in a scale-down describes the state just after the decision.
        let mut first = BTreeMap::new();
        for line in lines.iter().filter(within) {
            first.entry(line.node).or_insert(line.idle);
        }
        judgement.tight += u32::from(first.values().sum::<u32>() < victims);
    }
    let mut idle = BTreeMap::new();
    for line in &lines {
        idle.insert(line.node, line.idle);
        let elsewhere: u32 = idle.iter().filter(|(node, _)| **node != line.node).map(|(_, idle)| *idle).sum();
        judgement.stopped += 1;
        judgement.busy += u32::from(line.busy);
        judgement.wrong += u32::from(line.busy && line.idle_others + elsewhere > 0);
    }
    Ok(judgement)
}

fn read(line: &str, node: usize) -> Option<Line> {
    let (before, fields) = line.split_once(MARK)?;
    let value = |name: &str| fields.split_whitespace().find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
    let busy = value("busy")? == "true";
    let idle_others: u32 = value("idle_others")?.parse().ok()?;
    Some(Line {
        at: before.split_whitespace().next()?.to_owned(),
        node,
        busy,
        idle: idle_others + u32::from(!busy),
        idle_others,
    })
}

/// Returns the current time in the format of the log.
pub fn now() -> String {
    format!("{:.6}", jiff::Timestamp::now())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(second: u32, busy: bool, idle_others: u32) -> String {
        format!(
            "2026-01-01T00:00:{second:02}.000000Z DEBUG bellows_agent::witness: replica=1.1-4 app=3 what=\"stopped\" requests=0 busy={busy} \
             idle_others={idle_others} why=\"\"\n"
        )
    }

    #[test]
    fn counts_tight_scale_downs_and_busy_victims() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let logs = [folder.path().join("a"), folder.path().join("b")];
        let one = [line(1, false, 2), line(3, false, 1)].concat();
        let other = [line(1, false, 0), line(4, true, 0), line(11, false, 0)].concat();
        std::fs::write(&logs[0], one).expect("writable");
        std::fs::write(&logs[1], other).expect("writable");
        let began = ["2026-01-01T00:00:00.500000Z".to_owned(), "2026-01-01T00:00:10.000000Z".to_owned()];
        let judged = judge(&[&logs[0], &logs[1]], &began, 4).expect("readable");
        assert_eq!(judged, VictimAudit { shrinks: 2, tight: 1, stopped: 5, busy: 1, wrong: 1 });
    }
}
