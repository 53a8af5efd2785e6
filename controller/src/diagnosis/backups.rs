//! Warns of an old backup, and of volumes that have none.

use bellows_core::Core;
use bellows_core::model::Model;
use bellows_proto::operator::ClusterProblem;
use bellows_types::{Millis, Timestamp};

/// A daily backup was missed. The same as `bellows:threshold:backup_age_seconds` in the alert rules.
const MAX_AGE: Millis = Millis(36 * 3_600_000);
const MAX_NAMED: usize = 5;
const BACK_UP: &str = "run `bellows backup --all FOLDER`, and check `systemctl status bellows-backup.timer`";

pub(super) fn warnings(core: &Core) -> Vec<ClusterProblem> {
    let causes = [("of the cluster", old_backup(core.model(), core.now())), ("of volumes", unsaved(core.model()))];
    let warning = |(name, cause): (&str, Option<String>)| {
        let next_step = BACK_UP.to_owned();
        Some(ClusterProblem { kind: "backup".to_owned(), name: name.to_owned(), cause: cause?, next_step })
    };
    causes.into_iter().filter_map(warning).collect()
}

fn old_backup(model: &Model, now: Timestamp) -> Option<String> {
    let at = model.last_backup.as_ref()?.at;
    (now > at + MAX_AGE).then(|| format!("the last complete backup is from {}", at.utc()))
}

fn unsaved(model: &Model) -> Option<String> {
    let mut keys = model.volumes_without_backup().map(String::as_str);
    let named = keys.by_ref().take(MAX_NAMED).collect::<Vec<_>>().join(", ");
    match keys.count() {
        _ if named.is_empty() => None,
        0 => Some(format!("no complete backup has {named}")),
        others => Some(format!("no complete backup has {named} and {others} more")),
    }
}

#[cfg(test)]
mod tests {
    use bellows_core::model::volumes::LastBackup;

    use super::*;

    #[test]
    fn a_backup_is_old_when_a_daily_run_was_missed() {
        let backup = LastBackup { at: Timestamp(0), volumes: Default::default() };
        let model = Model { last_backup: Some(backup), ..Model::default() };
        let after_hours = |hours: u64| old_backup(&model, Timestamp(hours * 3_600_000));
        assert_eq!(after_hours(30), None);
        assert_eq!(after_hours(37).as_deref(), Some("the last complete backup is from 1970-01-01 00:00:00 UTC"));
    }
}
