//! The files that `bellows install` and `bellows man` write. deploy/debian/test runs them with systemd.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

fn exit_code(folder: &Path, line: &str) -> Option<i32> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_bellows"));
    command.args(line.split(' ')).current_dir(folder).output().expect("the executable was built").status.code()
}

#[test]
fn an_upgrade_keeps_the_settings_and_wrong_flags_change_nothing() {
    let root = tempfile::tempdir().expect("a temporary folder");
    let install = |flags: &str| exit_code(root.path(), &format!("install agent --root . {flags}"));
    for wrong in ["--token t", "--controller a:1 -- --lable a=b", "--controller a:1 -- --label a='b"] {
        assert_eq!(install(wrong), Some(2), "{wrong}");
    }
    assert_eq!(fs::read_dir(root.path()).expect("readable").count(), 0);
    assert_eq!(install("--controller a:1 --token old -- --label zone=a"), Some(0));
    assert_eq!(install("--token new"), Some(0));
    let settings = root.path().join("etc/bellows-agent.env");
    let expected = "BELLOWS_CONTROLLER=https://a:1\nBELLOWS_FLAGS=--label zone=a\nBELLOWS_TOKEN=new\n";
    assert_eq!(fs::read_to_string(&settings).expect("written"), expected);
    assert_eq!(settings.metadata().expect("written").mode() & 0o777, 0o600);
    assert!(root.path().join("usr/local/bin/bellows").exists());
}

#[test]
fn nested_commands_have_man_pages_and_internal_ones_do_not() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    assert_eq!(exit_code(folder.path(), "man ."), Some(0));
    assert!(fs::read_to_string(folder.path().join("bellows-volume-move.1")).expect("written").contains("SYNOPSIS"));
    assert!(!folder.path().join("bellows-runtime-launcher.1").exists());
}
