//! Runs the same program with `crun run` and `bellows oci run` in turn, from a bundle as `crun spec` writes it. Such a
//! container has no user namespace, no network and no overlay. Both commands start a process for each container.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use bellows_cli::failure::Failure;
use serde_json::{Value, json};

/// crun refuses hosts with v1 controllers and an empty v2 tree beside them. Run this only in a new mount namespace.
pub const HIDE_UNUSED_CGROUP_V2: &str =
    "if mountpoint -q /sys/fs/cgroup/unified; then umount /sys/fs/cgroup/unified; fi";

/// One shell runs all containers, so that its start is shared by them.
const LOOP: &str =
    "i=0; while [ $i -lt $RUNS ]; do \"$@\" run -b \"$BUNDLE\" bellows-bench-$$-$i || exit 1; i=$((i+1)); done";

/// Runs of one command before the other's turn, so that other load on the machine affects both.
const TURN: u32 = 50;

/// Mean milliseconds of a run.
#[derive(Debug)]
pub struct Means {
    pub crun: f64,
    pub ours: Result<f64, Failure>,
}

/// Measures at least `runs` of each. Returns `None` when crun is not installed.
pub fn means(tree: &Path, args: &[&str], runs: u32) -> Result<Option<Means>, Failure> {
    if Command::new("crun").arg("--version").output().is_err() {
        return Ok(None);
    }
    let bundle = bundle(tree, args).map_err(|error| Failure::failed(format!("cannot create a bundle: {error}")))?;
    let own = installed(bundle.path());
    let own = own.map_err(|error| Failure::failed(format!("cannot copy this executable: {error}")))?;
    let (crun, ours): ([OsString; 1], [OsString; 2]) = (["crun".into()], [own.into(), "oci".into()]);
    let turn = runs.clamp(1, TURN);
    let turns = runs.div_ceil(turn).max(1);
    let mut means = Means { crun: 0.0, ours: Ok(0.0) };
    for _ in 0..turns {
        means.crun += mean_ms(&crun, bundle.path(), turn)? / f64::from(turns);
        if let Ok(sum) = means.ours {
            means.ours = mean_ms(&ours, bundle.path(), turn).map(|mean| sum + mean / f64::from(turns));
        }
    }
    Ok(Some(means))
}

fn mean_ms(runtime: &[OsString], bundle: &Path, runs: u32) -> Result<f64, Failure> {
    let failed = |what: String| Failure::failed(format!("cannot measure {runtime:?}: {what}"));
    let began = Instant::now();
    let output = Command::new("unshare")
        .args(["--mount", "sh", "-c", &format!("{HIDE_UNUSED_CGROUP_V2}; {LOOP}"), "sh"])
        .args(runtime)
        .env("RUNS", runs.to_string())
        .env("BUNDLE", bundle)
        .output()
        .map_err(|error| failed(error.to_string()))?;
    let ms = began.elapsed().as_secs_f64() * 1e3 / f64::from(runs);
    match output.status.success() {
        true => Ok(ms),
        false => Err(failed(String::from_utf8_lossy(&output.stderr).trim().to_owned())),
    }
}

/// Copies the executable. A file that a linker has just written is mapped more slowly than a copied one until the next
/// reboot, which would disadvantage this executable against an installed one.
fn installed(folder: &Path) -> std::io::Result<PathBuf> {
    let copy = folder.join("bellows");
    fs::copy(std::env::current_exe()?, &copy)?;
    Ok(copy)
}

fn bundle(tree: &Path, args: &[&str]) -> std::io::Result<tempfile::TempDir> {
    let bundle = tempfile::Builder::new().prefix("bellows-crun-").tempdir()?;
    let made = Command::new("crun").arg("spec").current_dir(bundle.path()).output()?;
    if !made.status.success() {
        return Err(std::io::Error::other(String::from_utf8_lossy(&made.stderr).into_owned()));
    }
    let path = bundle.path().join("config.json");
    let mut config: Value = serde_json::from_slice(&fs::read(&path)?)?;
    config["process"]["terminal"] = json!(false);
    config["process"]["args"] = json!(args);
    config["root"]["path"] = json!(root(tree, bundle.path())?);
    fs::write(path, serde_json::to_vec(&config)?)?;
    Ok(bundle)
}

/// Copies the tree and adds the directories on which crun mounts. Bellows needs none in the image.
fn root(tree: &Path, bundle: &Path) -> std::io::Result<String> {
    let root = bundle.join("rootfs");
    let copied = Command::new("cp").arg("-a").arg(tree).arg(&root).output()?;
    if !copied.status.success() {
        return Err(std::io::Error::other(String::from_utf8_lossy(&copied.stderr).into_owned()));
    }
    for name in ["proc", "sys", "dev"] {
        fs::create_dir_all(root.join(name))?;
    }
    Ok(root.display().to_string())
}
