//! Reads what apps can take from the config of an image.

use bellows_core::input::ImageFacts;
use bellows_image::{Digest, Store};
use bellows_types::app::CheckTiming;
use bellows_types::app::bounds::{self, Bounds};
use bellows_types::app::mounts::{SECRETS_FOLDER, is_mount_path, is_within};
use bellows_types::{Architecture, Millis};
use serde_json::Value;

/// As many as an app can mount.
pub(crate) const MAX_FOLDERS: usize = 32;

/// Returns the architecture in the config of a stored manifest. An image without a known one counts as amd64, and its node says why it
/// cannot run.
pub(super) fn read_architecture(store: &Store, manifest: &Digest) -> bellows_image::Result<Architecture> {
    let config = serde_json::from_slice::<Value>(&read_config(store, manifest)?).unwrap_or_default();
    Ok(config["architecture"].as_str().and_then(|name| name.parse().ok()).unwrap_or_default())
}

/// Also reads the config of an image that cannot run.
pub(super) fn read_config(store: &Store, manifest: &Digest) -> bellows_image::Result<Vec<u8>> {
    let manifest = serde_json::from_slice::<Value>(&store.read_metadata("manifest", manifest)?).unwrap_or_default();
    store.read_metadata("config", &manifest["config"]["digest"].as_str().unwrap_or_default().parse()?)
}

/// Ignores what is malformed, because the image may run nevertheless.
pub(super) fn read_facts(config: &[u8]) -> ImageFacts {
    let whole = serde_json::from_slice::<Value>(config).unwrap_or_default();
    let config = &whole["config"];
    let keys = |field| config[field].as_object().into_iter().flat_map(|map| map.keys());
    let ports = keys("ExposedPorts").filter_map(|port| port.trim_end_matches("/tcp").parse().ok());
    let mut paths: Vec<String> = keys("Volumes").filter_map(|path| mount_path(path)).collect();
    paths.sort();
    paths.dedup();
    ImageFacts {
        ports: ports.filter(|port| *port > 0).collect(),
        check: check_program(config),
        timing: check_timing(&config["Healthcheck"]),
        folders: paths.into_iter().take(MAX_FOLDERS).collect(),
    }
}

/// Returns `None` for a path that Bellows provides itself, such as `/sys/fs/cgroup`.
fn mount_path(declared: &str) -> Option<String> {
    let parts = declared.split('/').filter(|part| !matches!(*part, "" | "."));
    let path: String = parts.flat_map(|part| ["/", part]).collect();
    let is_provided = ["/proc", "/sys", "/dev", SECRETS_FOLDER].iter().any(|folder| is_within(&path, folder));
    (is_mount_path(&path) && !is_provided).then_some(path)
}

fn check_program(config: &Value) -> Vec<String> {
    let words = |list: &Value| serde_json::from_value::<Vec<String>>(list.clone()).unwrap_or_default();
    let test = words(&config["Healthcheck"]["Test"]);
    match test.split_first() {
        Some((kind, program)) if kind == "CMD" => program.to_vec(),
        Some((kind, script)) if kind == "CMD-SHELL" && !script.is_empty() => {
            let shell = Some(words(&config["Shell"])).filter(|shell| !shell.is_empty());
            [&shell.unwrap_or_else(|| vec!["/bin/sh".to_owned(), "-c".to_owned()]), script].concat()
        }
        _ => Vec::new(),
    }
}

/// Times are in nanoseconds, and zero means the default.
fn check_timing(check: &Value) -> CheckTiming {
    let number = |field, unit: u64, range: Bounds| {
        check[field].as_u64().filter(|value| *value > 0).map(|value| (value / unit).clamp(range.min, range.max))
    };
    let time = |field, range| number(field, 1_000_000, range).map(Millis);
    CheckTiming {
        interval: time("Interval", bounds::CHECK_PERIOD_MS),
        timeout: time("Timeout", bounds::CHECK_TIMEOUT_MS),
        retries: number("Retries", 1, bounds::CHECK_THRESHOLD).and_then(|count| count.try_into().ok()),
        start_period: time("StartPeriod", bounds::CHECK_DELAY_MS),
        start_interval: time("StartInterval", bounds::CHECK_PERIOD_MS),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn odd_entries_are_corrected_or_left_out() {
        let facts = read_facts(
            br#"{"config": {"ExposedPorts": {"53/udp": {}, "80/tcp": {}, "81": {}, "0/tcp": {}}, "Shell": ["bash", "-c"],
                "Volumes": {"/var/lib/My_DB/": {}, "data": {}, "/data": {}, "/sys/fs/cgroup": {}, "/": {}, "/a/../b": {}},
                "Healthcheck": {"Test": ["CMD-SHELL", "ping"], "Interval": 1000000, "Timeout": 0, "Retries": 5}}}"#,
        );
        assert_eq!(facts.folders, ["/data", "/var/lib/My_DB"]);
        assert_eq!(facts.ports, [80, 81]);
        assert_eq!(facts.check, ["bash", "-c", "ping"]);
        assert_eq!(
            facts.timing,
            CheckTiming { interval: Some(Millis(100)), retries: Some(5), ..CheckTiming::default() }
        );
        assert_eq!(read_facts(b"not JSON"), ImageFacts::default());
    }
}
