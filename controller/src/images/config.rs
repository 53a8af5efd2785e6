//! Reads what apps can take from the config of an image.

use bellows_core::input::{DataFolder, ImageFacts};
use bellows_image::{Digest, Store};
use bellows_proto::types::ImageVolumes;
use bellows_types::app::CheckTiming;
use bellows_types::app::bounds::{self, Bounds};
use bellows_types::app::mounts::{DEFAULT_VOLUME_BYTES, SECRETS_FOLDER, VolumeMount, is_mount_path, is_within};
use bellows_types::app::names::{dashed, shortened};
use bellows_types::{Architecture, Millis};
use serde_json::Value;

/// As many as an app can mount.
const MAX_FOLDERS: usize = 32;

/// Returns the architecture in the config of a stored manifest. An image without a known one counts as amd64, and its node says why it
/// cannot run.
pub(super) fn read_architecture(store: &Store, manifest: &Digest) -> bellows_image::Result<Architecture> {
    let read = |what, digest: &Digest| {
        store.read_metadata(what, digest).map(|bytes| serde_json::from_slice::<Value>(&bytes).unwrap_or_default())
    };
    let config = read("manifest", manifest)?["config"]["digest"].as_str().unwrap_or_default().parse()?;
    Ok(read("config", &config)?["architecture"].as_str().and_then(|name| name.parse().ok()).unwrap_or_default())
}

/// Ignores what is malformed, because the image may run nevertheless.
pub(super) fn read_facts(config: &[u8]) -> ImageFacts {
    let config = serde_json::from_slice::<Value>(config).unwrap_or_default()["config"].take();
    let keys = |field| config[field].as_object().into_iter().flat_map(|map| map.keys());
    let ports = keys("ExposedPorts").filter_map(|port| port.trim_end_matches("/tcp").parse().ok());
    let mut paths: Vec<String> = keys("Volumes").filter_map(|path| mount_path(path)).collect();
    paths.sort();
    paths.dedup();
    let folder = |path| DataFolder { path, volume: None, is_empty: false };
    ImageFacts {
        ports: ports.filter(|port| *port > 0).collect(),
        check: check_program(&config),
        timing: check_timing(&config["Healthcheck"]),
        folders: paths.into_iter().take(MAX_FOLDERS).map(folder).collect(),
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

/// Gives each folder its volume. The two dashes keep its name apart from those that a Compose file declares.
pub(crate) fn name_volumes(image: &mut ImageFacts, wanted: &ImageVolumes) {
    for folder in &mut image.folders {
        let name = shortened(format!("{}--{}", wanted.prefix, dashed(&folder.path)).trim_end_matches('-').to_owned());
        let size_bytes = wanted.sizes.get(&name).copied().unwrap_or(DEFAULT_VOLUME_BYTES);
        folder.volume = Some((
            VolumeMount { name, path: folder.path.clone(), ..VolumeMount::default() },
            bellows_types::Bytes(size_bytes),
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn odd_entries_are_corrected_or_left_out() {
        let mut facts = read_facts(
            br#"{"config": {"ExposedPorts": {"53/udp": {}, "80/tcp": {}, "81": {}, "0/tcp": {}}, "Shell": ["bash", "-c"],
                "Volumes": {"/var/lib/My_DB/": {}, "data": {}, "/data": {}, "/sys/fs/cgroup": {}, "/": {}, "/a/../b": {}},
                "Healthcheck": {"Test": ["CMD-SHELL", "ping"], "Interval": 1000000, "Timeout": 0, "Retries": 5}}}"#,
        );
        name_volumes(
            &mut facts,
            &ImageVolumes { prefix: "shop--db".to_owned(), sizes: [("shop--db--data".to_owned(), 7)].into() },
        );
        let volumes = facts.folders.iter().flat_map(|folder| &folder.volume);
        let volumes: Vec<_> = volumes.map(|(volume, size)| (&*volume.name, &*volume.path, size.0)).collect();
        assert_eq!(volumes, [("shop--db--data", "/data", 7), ("shop--db--var-lib-my-db", "/var/lib/My_DB", 4 << 30)]);
        assert_eq!(facts.ports, [80, 81]);
        assert_eq!(facts.check, ["bash", "-c", "ping"]);
        assert_eq!(
            facts.timing,
            CheckTiming { interval: Some(Millis(100)), retries: Some(5), ..CheckTiming::default() }
        );
        assert_eq!(read_facts(b"not JSON"), ImageFacts::default());
    }
}
