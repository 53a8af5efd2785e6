//! `deploy/release` with the executables of the tests. `deploy/debian/test` installs its package in a virtual machine.

use std::path::Path;
use std::process::{Command, Output};

use bellows_testkit::needs;

use super::client;
use super::support::cli::{BELLOWS, text};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };

fn release(folder: &Path, products: &[String]) -> Output {
    let mut command = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../release"));
    command.args(["--fast", "--output"]).arg(folder).args(products).output().expect("the script is executable")
}

#[track_caller]
fn shell(folder: &Path, script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).current_dir(folder).output().expect("there is a shell");
    assert!(output.status.success(), "{script}: {}{}", text(&output.stdout), text(&output.stderr));
    text(&output.stdout)
}

#[test(slow)]
fn archives_and_packages_have_their_files_licences_and_checksums() {
    needs::programs(&["python3", "dpkg-deb"]);
    let folder = tempfile::tempdir().expect("a temporary folder");
    let folder = folder.path();
    let products = [
        format!("linux-{ARCHITECTURE}={BELLOWS}"),
        format!("client-linux-{ARCHITECTURE}={}", client::executable().display()),
    ];
    let output = release(folder, &products);
    assert!(output.status.success(), "{}", text(&output.stderr));

    let full = format!("bellows-{VERSION}-linux-{ARCHITECTURE}");
    let client = format!("bellows-client-{VERSION}-linux-{ARCHITECTURE}");
    let package = format!("bellows_{VERSION}-1_{ARCHITECTURE}.deb");
    assert_eq!(
        shell(folder, "sha256sum --check --quiet SHA256SUMS; cut -c67- SHA256SUMS"),
        format!("{full}.tar.gz\n{client}.tar.gz\n{package}\n")
    );
    shell(folder, &format!("tar -xf {full}.tar.gz; tar -xf {client}.tar.gz; dpkg-deb --raw-extract {package} package"));
    shell(folder, "cd package; md5sum --check --quiet DEBIAN/md5sums; test -x DEBIAN/postinst");

    for (prefix, is_full) in [(full.as_str(), true), ("package/usr", true), (client.as_str(), false)] {
        let prefix = folder.join(prefix);
        assert_eq!(shell(&prefix, "bin/bellows --version").contains("client only"), !is_full);
        shell(&prefix, "test -s share/man/man1/bellows-apply.1.gz; test -s share/doc/bellows/RUST-LICENSES.html");
        for file in
            ["share/man/man1/bellows-agent.1.gz", "share/bellows/alerts.yml", "lib/systemd/system/bellows-backup.timer"]
        {
            assert_eq!(prefix.join(file).exists(), is_full, "{file} in {prefix:?}");
        }
        let licences = shell(&prefix, "cat share/doc/bellows/THIRD-PARTY-LICENSES.txt");
        for part in ["\ntokio ", "LICENSE-BoringSSL", "zstd/LICENSE", "Permission is hereby granted"] {
            assert!(licences.contains(part), "{part} in {prefix:?}");
        }
        for part in ["\nraft ", "\nuPlot\n", "liblz4/lib/LICENSE", "GNU LESSER GENERAL PUBLIC LICENSE"] {
            assert_eq!(licences.contains(part), is_full, "{part} in {prefix:?}");
        }
    }
    shell(folder, &format!("grep -q =/usr/local/bin/bellows {full}/lib/systemd/system/bellows-backup.service"));
    assert_eq!(shell(folder, "grep -l ExecStart=/usr/bin/bellows package/usr/lib/systemd/system/* | wc -l"), "3\n");
}

#[test(slow)]
fn an_executable_of_another_kind_is_refused() {
    needs::programs(&["python3", "dpkg-deb"]);
    let folder = tempfile::tempdir().expect("a temporary folder");
    for (product, message) in [
        (format!("client-linux-{ARCHITECTURE}={BELLOWS}"), "(client only)"),
        (format!("linux-{ARCHITECTURE}={}", client::executable().display()), "needs shared libraries"),
        (format!("linux-{ARCHITECTURE}={}/Cargo.toml", env!("CARGO_MANIFEST_DIR")), "is not an executable for linux"),
        (format!("client-macos-{ARCHITECTURE}={BELLOWS}"), "run deploy/release on macos"),
        ("linux-i386".to_owned(), "there is no product"),
    ] {
        let output = release(folder.path(), std::slice::from_ref(&product));
        assert!(!output.status.success() && text(&output.stderr).contains(message), "{product}: {output:?}");
    }
    assert_eq!(shell(folder.path(), "ls -A"), "");
}
