//! What every release stored still opens, and what the previous one offered still works. `tests/released` has the data and the scripts that made it.

mod accounts;
mod backup_folder;
mod cluster;
mod compose;
mod first_state;
mod full_upgrade;
mod json;
mod kept_files;
mod offered;
mod rolling_upgrade;
mod served;
mod stored;
mod upgrade_with_stop;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use bellows_testkit::needs;
use serde_json::Value;

/// Declares a module with these tests of one release, and the tests of its stored data unless `only` precedes them.
macro_rules! release {
    ($module:ident, $release:expr, [$($part:ident::$test:ident),*]) => {
        release!($module, $release, only [
            stored::three_controllers_form_a_quorum_and_give_the_same_answers,
            stored::replicas_get_their_secrets_and_volumes_and_a_volume_backup_restores,
            stored::a_backup_restores_the_cluster
            $(, $part::$test)*
        ]);
    };
    ($module:ident, $release:expr, only [$($part:ident::$test:ident),*]) => {
        mod $module {
            use super::*;

            $(
                #[test]
                fn $test() {
                    $part::$test($release);
                }
            )*
        }
    };
}

// The first release had one controller and no secrets, volumes or backups. `first_state` tests its state.
release!(commit_1fe3d60, Release::FIRST, only[upgrade_with_stop::the_data_and_the_apps_return]);
release!(commit_5684883, Release { commit: "5684883" }, [upgrade_with_stop::the_data_and_the_apps_return]);
release!(commit_4d64f23, Release { commit: "4d64f23" }, [upgrade_with_stop::the_data_and_the_apps_return]);
release!(
    commit_f716d68,
    Release::PREVIOUS,
    [
        accounts::credentials_keep_their_permissions,
        accounts::the_node_repeats_a_revocation_after_a_restore,
        backup_folder::everything_is_restored_onto_a_new_server,
        compose::the_project_runs_and_applying_it_again_changes_nothing,
        offered::commands_and_flags_are_still_there,
        offered::app_file_fields_are_still_there,
        served::json_fields_metrics_and_routes_are_still_there
    ]
);

/// `deploy/test --slow` builds the executable if it is missing, so this upgrade is tested in every clone.
#[test(slow)]
fn the_previous_release_is_upgraded() {
    rolling_upgrade::upgrade_go_back_and_upgrade_again();
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Release {
    /// Its data is in the folder of this name.
    commit: &'static str,
}

impl Release {
    const FIRST: Self = Self { commit: "1fe3d60" };
    const PREVIOUS: Self = Self { commit: "f716d68" };

    fn path(self, path: &str) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(self.commit).join(path)
    }

    /// Unpacks its executable into `folder`. Without it, the test ends as ignored: it is too large for the repository.
    fn executable(self, folder: &Path) -> PathBuf {
        let beside_repository = || Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../shared/released");
        let releases = std::env::var_os("BELLOWS_RELEASED").map_or_else(beside_repository, PathBuf::from);
        let packed = releases.join(self.commit).join("bellows.zst");
        if !packed.exists() {
            needs::ignore(format!("no {}/bellows.zst in ../shared/released or in $BELLOWS_RELEASED", self.commit));
        }
        let path = folder.join(format!("bellows-{}", self.commit));
        let bytes = zstd::decode_all(&*fs::read(packed).expect("readable")).expect("it is compressed with zstd");
        fs::write(&path, bytes).expect("writable");
        fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o755)).expect("our own file");
        path
    }

    /// Decompresses a file whose name ends with `.zst`.
    fn bytes(self, path: &str) -> Vec<u8> {
        let bytes = fs::read(self.path(path)).unwrap_or_else(|error| panic!("{}/{path}: {error}", self.commit));
        if path.ends_with(".zst") { zstd::decode_all(&*bytes).expect("it is compressed with zstd") } else { bytes }
    }

    fn text(self, path: &str) -> String {
        String::from_utf8(self.bytes(path)).expect("it is text")
    }

    /// For files that earlier releases lack.
    fn optional_text(self, path: &str) -> Option<String> {
        self.path(path).exists().then(|| self.text(path))
    }

    fn json(self, path: &str) -> Value {
        serde_json::from_str(&self.text(path)).unwrap_or_else(|error| panic!("{}/{path}: {error}", self.commit))
    }

    /// Returns the commands whose output is in `folder`, with that output. `image-ls.json` is that of `image ls`.
    /// An underscore stands for a hyphen of the command.
    fn outputs(self, folder: &str) -> Vec<(String, Value)> {
        let files = fs::read_dir(self.path(folder)).expect("the data is there");
        let names = files.map(|file| file.expect("readable").file_name().to_string_lossy().into_owned());
        let command = |name: &str| name.trim_end_matches(".json").replace('-', " ").replace('_', "-");
        let output = |name: String| (command(&name), self.json(&format!("{folder}/{name}")));
        BTreeSet::from_iter(names).into_iter().map(output).collect()
    }

    /// Unpacks `data/NAME.tar.zst` into `folder`.
    fn unpack(self, name: &str, folder: &Path) {
        let archive = self.bytes(&format!("data/{name}.tar.zst"));
        let mut archive = tar::Archive::new(&*archive);
        // An agent deletes log files by their age.
        archive.set_preserve_mtime(false);
        archive.unpack(folder).expect("the data is a tar archive");
    }
}

/// Follows the changelog's steps for app files: removes the top-level `concurrency.target`.
///
/// Until the feature level has risen, the single writer of a shared volume has its earlier strategy, so its file names that.
fn after_upgrade_steps(cli: &crate::support::cli::Cli, file: &str) -> String {
    let is_upgraded = cli.json(&words("member ls"))["feature_level"] == bellows_types::feature_level::LATEST;
    let update = |line: &str| match line.strip_prefix("concurrency: {") {
        Some(fields) if fields.starts_with("target") => String::new(),
        Some(fields) => format!("concurrency: {{{}}}\n", fields.split([',', '}']).next().unwrap_or_default()),
        None if line == "name: everything" && !is_upgraded => format!("{line}\nstrategy: rolling\n"),
        None => format!("{line}\n"),
    };
    file.lines().map(update).collect()
}

fn words(command: &str) -> Vec<&str> {
    command.split(' ').collect()
}

fn utf8(path: &Path) -> &str {
    path.to_str().expect("the paths of tests are text")
}
