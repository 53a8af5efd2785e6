//! Tests the executable with cgroup v2 only: a cluster of `bellows dev`, podman with `bellows oci`, and the OCI
//! validation cases.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::built::{BuiltPackage, guest, packed};
use bellows_testkit::needs;
use bellows_vm::{Guest, GuestKernel};

const LIMIT: Duration = Duration::from_secs(1200);

const PROGRAMS: [&str; 2] = ["podman", "conmon"];
const VOLUME_TOOLS: [&str; 3] = ["mkfs.ext4", "e2fsck", "resize2fs"];

/// podman calls its runtime without the word `oci`.
const RUNTIME: &str = "#!/bin/sh\nexec BELLOWS oci \"$@\"\n";

/// Prevents downloads and networks; everything else is podman's default.
const CONTAINERS: &str = "[engine]
cgroup_manager = \"cgroupfs\"
events_logger = \"none\"
[containers]
log_driver = \"k8s-file\"
";
const STORAGE: &str = "[storage]
driver = \"vfs\"
graphroot = \"/tmp/podman\"
runroot = \"/tmp/podman-run\"
";

/// The test below checks each line of the output.
const SCRIPT: &str = "
mkdir -p /tmp/root/bin /tmp/root/proc /tmp/root/sys /tmp/root/dev /tmp/root/tmp /tmp/root/etc /var/tmp /run/lock
cp /bin/busybox /tmp/root/bin/
for name in sh echo cat sleep hostname id kill; do ln -s busybox /tmp/root/bin/$name; done
run() { podman --runtime /usr/local/bin/bellows-oci \"$@\"; }
new=\"--network none --rootfs\"
run run --rm $new /tmp/root echo it runs
run run --rm $new /tmp/root sh -c 'exit 7'; echo \"exit code $?\"
run run --rm --memory 64m --pids-limit 33 $new /tmp/root sh -c 'echo limits of $(id -u); cat /proc/self/cgroup'
run run -d --name long $new /tmp/root sleep 1000 > /dev/null && echo started
run exec long echo executed inside
run exec long sh -c 'exit 5'; echo \"exec code $?\"
cat /sys/fs/cgroup$(cut -d: -f3 /proc/$(run inspect -f '{{.State.Pid}}' long)/cgroup)/cgroup.procs | grep -c . | sed 's/^/processes: /'
run pause long > /dev/null && run inspect -f 'paused: {{.State.Paused}}' long; run unpause long > /dev/null
run stop -t 1 long > /dev/null && run inspect -f 'stopped: {{.State.Status}} {{.State.ExitCode}}' long
run rm long > /dev/null && echo \"left: $(run ps -aq | grep -c .)\"
";

const EXPECTED: [&str; 9] = [
    "it runs",
    "exit code 7",
    "limits of 0",
    "started",
    "executed inside",
    "exec code 5",
    "processes: 1",
    "stopped: exited 137",
    "left: 0",
];

/// `/var/lib` is on the disk in memory, because images need a file system that supports id-mapped mounts.
const PREPARE: &str = "mkdir -p /tmp/lib && mount -o bind /tmp/lib /var/lib && export PATH=$PATH:BIN\n";

/// `start_cluster` has one node, because three of an unoptimised build overload an emulated CPU.
const FUNCTIONS: &str = r#"
start_cluster() {
  bellows dev --nodes 1 -o json "$@" > /tmp/log 2>&1 &
  for look in $(seq 600); do grep -q '"ready"' /tmp/log && return; kill -0 $! || break; usleep 300000; done
  echo "the cluster is not ready"; cat /tmp/log; cd /proc/$!/task && tail */comm */stack; exit 1
}
"#;

/// After SIGINT nothing may be left.
const STOP: &str = "
kill -INT $! && wait $!; echo \"ended with $?\"; tail -5 /tmp/log
for look in $(seq 50); do ls /sys/class/net | grep -q ^bw || break; usleep 100000; done
echo \"left: $(ls -d /sys/fs/cgroup/bellows-* 2>/dev/null | grep -c .) cgroups, $(ls /sys/class/net | grep -c ^bw) links\"
";
const STOPPED: [&str; 2] = ["ended with 0", "left: 0 cgroups, 0 links"];

/// `apparmor_parser` needs securityfs. The demo's image is left out, because loading it takes most of the time.
const MAIN_JOB: &str = "
mount -t securityfs securityfs /sys/kernel/security
echo \"booted: $(uname -r | cut -d. -f1,2)\"
start_cluster
sh /main-job; echo \"main job: $?\"
";

/// The first request has the image unpacked, which can outlast its timeout in an emulator. The burst then wakes the demo from zero.
/// At last six replicas run, with two processes each.
const DEMO: &str = r#"
start_cluster --demo
bellows agent --check > /tmp/out; echo "check: $?"; grep ' no: ' /tmp/out
for attempt in 1 2 3 4 5; do wget -q -O /dev/null http://127.0.0.1:8080/ && break; done
for look in $(seq 120); do [ "$(bellows replicas demo -o json)" = [] ] && break; usleep 500000; done
echo "at first: $(bellows replicas demo -o json)"
bellows demo-burst -o json > /tmp/burst; echo "burst: $?"; cat /tmp/burst
sed 's/.*"replicas": *//' /tmp/burst | awk '$1 + 0 >= 3 { grew = 1 } END { print "grew: " grew ", at last: " $1 + 0 }'
echo '{name: fixed, image: demo, replicas: 6, resources: {cpu: 100m, memory: 64Mi}}' | bellows apply -f - --wait
find /sys/fs/cgroup -path '*bellows-*/s*/cgroup.procs' -exec cat {} + | awk 'END { if (NR >= 12) print "all are in groups" }'
bellows scale fixed 1 --wait && echo scaled
"#;

/// Wakes a replica of each mode twice. Both must be the replicas that were started at first.
const STANDBY: &str = "
dd if=/dev/zero of=/tmp/swap bs=1M count=64 && mkswap /tmp/swap && swapon /tmp/swap
start_cluster --demo
await() { for look in $(seq 30); do bellows $1 $mode | grep -q \"$2\" && return; usleep 200000; done; bellows explain $mode; tail /tmp/log; exit 1; }
for mode in running frozen; do
  policy=\"{min: 0, max: 1, standby: 1, standby_mode: $mode, warm_up: {path: /}, idle_grace: 2s, concurrency: {target: 4}}\"
  echo \"{name: $mode, image: demo, ports: [8080], routes: [{host: $mode}], policy: $policy}\" | bellows apply -f - --wait
  first=$(bellows replicas $mode | awk 'NR > 1 { print $1 }')
  for round in 1 2; do
    wget -q -O /dev/null --header \"Host: $mode\" http://127.0.0.1:8080/ && echo \"$mode answers $round\"
    await explain \"of $round wake\"
    await replicas ' standby  '
  done
  [ \"$(bellows replicas $mode | awk 'NR > 1 { print $1 }')\" = \"$first\" ] && echo \"$mode was kept\"
done
cat $(find /sys/fs/cgroup -path '*bellows-*/s*/memory.swap.current') | awk '$1 > 0 { n++ } END { print n \" use swap\" }'
";

/// The guest has no `modprobe`, so a module stays missing. `step` prints the exit code and the missing features.
const MISSING_MODULES: &str = "
mkdir -p /run/systemd/system
step() { bellows agent --check > /tmp/out 2>&1; echo \"$1: $?\"; grep ' no: ' /tmp/out | sed \"s/  .*//; s/^/$1 lacks /\"; grep -v '  ' /tmp/out; }
rmmod nft_masq loop && step optional
insmod /lib/m/nft_masq.ko && rmmod nf_conntrack_netlink && step netlink
insmod /lib/m/nf_conntrack_netlink.ko && insmod /lib/m/loop.ko && step all
echo \"proven: $(grep -cE '^(starting a|redirecting|connection tracking|ext4 on|reclaiming).*  yes  ' /tmp/out)\"
rmmod overlay && step required
bellows install agent --controller 127.0.0.1:7400 --token t 2>&1 | grep -o -e 'nothing was installed' -e 'modprobe overlay'
echo \"left: $(find /var/lib /etc /usr/local /sys/fs -name '*bellows*' | grep -c .) files, $(losetup -a | grep -c .) loop devices\"
";

#[test(slow)]
fn the_check_names_the_modules_that_a_kernel_lacks() {
    let lines = [
        "optional: 0",
        "optional lacks connection tracking and NAT",
        "optional lacks ext4 on loop devices",
        "netlink lacks connection tracking and NAT",
        "all: 0",
        "proven: 5",
        "required: 1",
        "nothing was installed",
        "modprobe overlay",
        "left: 0 files, 0 loop devices",
    ];
    expect_of_bellows(guest(GuestKernel::Linux6_12), &VOLUME_TOOLS, MISSING_MODULES, &lines);
}

pub fn the_main_job_is_done(kernel: GuestKernel) {
    let script =
        std::fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("main-job")).expect("it is in the repository");
    let guest = guest(kernel).file(Path::new("/main-job"), 0o755, &script);
    let booted = format!("booted: {}", kernel.name());
    let mut lines = [&["AppArmor confines the host's program", "main job: 0"][..], &STOPPED].concat();
    lines.extend((kernel != GuestKernel::Newest).then_some(booted.as_str()));
    expect_of_bellows(guest, &[&VOLUME_TOOLS[..], &["apparmor_parser"]].concat(), &[MAIN_JOB, STOP].concat(), &lines);
}

pub fn the_demo_wakes_grows_and_shrinks(kernel: GuestKernel) {
    let lines = ["check: 0", "at first: []", "burst: 0", "grew: 1, at last: 0", "all are in groups", "scaled"];
    expect_of_bellows(guest(kernel), &[], &[DEMO, STOP].concat(), &[&lines[..], &STOPPED].concat());
}

pub fn standby_works(kernel: GuestKernel) {
    let lines = ["running answers 2", "running was kept", "frozen answers 2", "frozen was kept", "2 use swap"];
    expect_of_bellows(guest(kernel), &[], &[STANDBY, STOP].concat(), &lines);
}

/// Runs a script that finds `bellows` and the `tools` in its `PATH`.
fn expect_of_bellows(guest: Guest, tools: &[&str], script: &str, lines: &[&str]) {
    let bellows = bellows();
    let folder = bellows.parent().unwrap_or(Path::new("/")).display().to_string();
    let mut programs = tools.iter().map(|name| needs::program(name)).chain([bellows]);
    let guest = packed(programs.try_fold(guest, |guest, path| guest.program(&path)));
    expect(guest, &(PREPARE.replace("BIN", &folder) + FUNCTIONS + script), lines);
}

#[test(slow)]
fn podman_works_over_bellows() {
    let bellows = bellows();
    let runtime = RUNTIME.replace("BELLOWS", &bellows.display().to_string());
    let file = |guest: Guest, path: &str, mode, text: &str| guest.file(Path::new(path), mode, text.as_bytes());
    let guest = file(guest(GuestKernel::Linux6_1), "/usr/local/bin/bellows-oci", 0o755, &runtime);
    let guest = file(guest, "/etc/containers/containers.conf", 0o644, CONTAINERS);
    let guest = file(guest, "/etc/containers/storage.conf", 0o644, STORAGE);
    let mut programs = PROGRAMS.map(needs::program).into_iter().chain([bellows]);
    expect(packed(programs.try_fold(guest, |guest, path| guest.program(&path))), SCRIPT, &EXPECTED);
}

pub fn the_oci_validation_cases_hold(kernel: GuestKernel) {
    let package = BuiltPackage::of("bellows");
    let guest =
        packed([package.test("oci"), package.program("bellows")].into_iter().try_fold(guest(kernel), Guest::program));
    let cases = package.test("oci").display();
    expect(guest, &format!("{cases} --test-threads=1 --color=never 2>&1\necho \"cases: $?\"\n"), &["cases: 0"]);
}

fn bellows() -> PathBuf {
    BuiltPackage::of("bellows").program("bellows").to_owned()
}

pub fn expect(guest: Guest, script: &str, lines: &[&str]) {
    let ran = guest.run(script, LIMIT).unwrap_or_else(|error| panic!("{error}"));
    println!("{}", ran.printed.console.join("\n"));
    let missing: Vec<&&str> =
        lines.iter().filter(|line| !ran.printed.console.iter().any(|printed| printed == **line)).collect();
    assert!(missing.is_empty(), "missing in the output: {missing:?}");
}
