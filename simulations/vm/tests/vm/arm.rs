//! Runs the demo on Arm, and an image that has a manifest for each architecture.

use std::fs;
use std::path::Path;
use std::process::Command;

use bellows_testkit::needs;
use bellows_vm::{Guest, arm_program};

use crate::built::{BuiltPackage, packed};
use crate::executable::expect;

/// Writes `both.tar` with the two busybox programs that are its arguments, and `intel.tar` with the first.
const MAKE_IMAGES: &str = r#"set -e
tool() { buildah --root "$PWD/storage" --runroot "$PWD/run" --storage-driver vfs "$@"; }
for architecture in amd64 arm64; do
    container=$(tool from scratch)
    tool copy -q "$container" "$1" /bin/busybox
    tool config --os linux --arch $architecture "$container"
    tool commit -q --manifest both "$container" $architecture
    shift
done
tool manifest push -q --all both oci-archive:both.tar
tool push -q amd64 oci-archive:intel.tar
"#;

/// Has one node, because three of an unoptimised build overload an emulated CPU.
const DEMO: &str = r#"
mkdir -p /tmp/lib && mount -o bind /tmp/lib /var/lib && export PATH=$PATH:BIN
bellows agent --check && echo checked
bellows dev --demo --nodes 1 > /tmp/log 2>&1 &
until bellows replicas demo > /dev/null 2>&1; do kill -0 $! || break; usleep 200000; done
for look in $(seq 60); do wget -q -O /dev/null http://127.0.0.1:8080/ && echo the demo answers && break; usleep 500000; done
bellows nodes | grep -q ' arm64' && echo the node is arm64
app() { echo "{name: $1, image: $1, command: [/bin/busybox, sleep, '1000'], resources: {cpu: 100m, memory: 16Mi}}"; }
for image in both intel; do bellows image load /images/$image.tar --name $image; done
app both | bellows apply -f - --wait && echo "it runs on $(bellows exec both -- /bin/busybox uname -m)"
app intel | bellows apply -f -
bellows explain intel | tee /dev/stderr | grep -q 'image intel lacks' && echo the image is named
kill -INT $! && wait $!; echo "ended with $?"; tail /tmp/log
"#;

const EXPECTED: [&str; 6] =
    ["checked", "the demo answers", "the node is arm64", "it runs on aarch64", "the image is named", "ended with 0"];

#[test(slow)]
fn the_demo_runs_on_arm_and_the_node_runs_its_own_manifest() {
    let package = BuiltPackage::for_arm("bellows");
    let bellows = package.program("bellows");
    let mut guest = packed(Guest::arm().and_then(|guest| guest.program(bellows)));

    needs::root();
    needs::programs(&["buildah"]);
    let folder = tempfile::tempdir().expect("a temporary folder");
    let programs = [needs::static_busybox(), arm_program("busybox").expect("the guest has it")];
    let made = Command::new("sh").args(["-c", MAKE_IMAGES, "sh"]).args(programs).current_dir(&folder).output();
    assert!(made.as_ref().is_ok_and(|output| output.status.success()), "{made:?}");
    for name in ["both.tar", "intel.tar"] {
        let archive = fs::read(folder.path().join(name)).expect("buildah has written it");
        guest = guest.file(&Path::new("/images").join(name), 0o644, &archive);
    }

    let programs = bellows.parent().unwrap_or(Path::new("/")).display().to_string();
    expect(guest, &DEMO.replace("BIN", &programs), &EXPECTED);
}
