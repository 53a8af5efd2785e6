//! Reproducible execution. Three agents run the same image with very different settings of their own process and host. The container must look the same:
//! files with metadata, environment, limits, mounts, ids, descriptors, signals and network settings.
//!
//! Not compared: numbers that the kernel assigns (inodes, mounts, devices, cgroup hierarchies, start times), counters, and what identifies the node
//! (address, link numbers, start of the id range).

use std::fs;
use std::os::unix::process::CommandExt;
use std::process::Command;

use crate::image_support::{Compression, Layer, TestImage};
use crate::remote_runtime::RemoteRuntime;
use crate::support::{TestNode, test_node_in_this_network};
use bellows_image::Store;
use bellows_testkit::needs;

/// Settings that a container must not inherit.
#[derive(Clone, Copy)]
struct HostSettings {
    umask: u32,
    niceness: i32,
    oom_score_adj: &'static str,
    stack: u64,
    pending_signals: u64,
    locked_memory: u64,
    personality: u64,
    timer_slack_ns: u64,
    ignored: &'static [i32],
    domain: &'static str,
    folder: &'static str,
    coredump_filter: &'static str,
    env: &'static [(&'static str, &'static str)],
    sysctls: &'static [(&'static str, &'static str)],
    /// Sysctls of the initial network namespace, which new namespaces copy. Only harmless ones.
    inherited: &'static [(&'static str, &'static str)],
}

const HOSTS: [HostSettings; 3] = [
    HostSettings {
        umask: 0o022,
        niceness: 0,
        oom_score_adj: "0",
        stack: 8 << 20,
        pending_signals: 90_000,
        locked_memory: 64 << 10,
        personality: 0,
        timer_slack_ns: 50_000,
        ignored: &[],
        domain: "(none)",
        folder: "/",
        coredump_filter: "0x33",
        env: &[("LANG", "C.UTF-8"), ("TZ", "UTC")],
        sysctls: &[],
        inherited: &[],
    },
    HostSettings {
        umask: 0o077,
        niceness: 10,
        oom_score_adj: "900",
        stack: 1 << 20,
        pending_signals: 1000,
        locked_memory: 1 << 30,
        personality: 0x004_0000,
        timer_slack_ns: 1,
        ignored: &[libc::SIGHUP, libc::SIGINT, libc::SIGUSR1, 40],
        domain: "example.org",
        folder: "/tmp",
        coredump_filter: "0x7f",
        env: &[
            ("LANG", "de_DE.UTF-8"),
            ("LC_ALL", "tr_TR"),
            ("TZ", "Asia/Kathmandu"),
            ("HOME", "/root"),
            ("LD_PRELOAD", ""),
        ],
        sysctls: &[
            ("ipv4/conf/default/rp_filter", "1"),
            ("ipv4/conf/all/accept_redirects", "0"),
            ("ipv4/tcp_rmem", "4096 8192 16384"),
        ],
        inherited: &[
            ("ipv4/conf/default/igmpv3_unsolicited_report_interval", "1234"),
            ("ipv4/conf/default/promote_secondaries", "1"),
            ("ipv4/conf/all/bootp_relay", "1"),
            ("ipv4/tcp_wmem", "4096 20480 4194304"),
        ],
    },
    HostSettings {
        umask: 0,
        niceness: 5,
        oom_score_adj: "500",
        stack: 64 << 20,
        pending_signals: 1 << 20,
        locked_memory: 0,
        personality: 0x020_0000,
        timer_slack_ns: 1_000_000,
        ignored: &[libc::SIGTERM, libc::SIGQUIT, libc::SIGPIPE, libc::SIGCHLD],
        domain: "lan",
        folder: "/proc",
        coredump_filter: "0x0",
        env: &[("PATH", "/usr/bin:/bin"), ("TZ", "America/St_Johns")],
        sysctls: &[("ipv4/conf/all/forwarding", "1"), ("ipv4/ip_default_ttl", "17"), ("core/somaxconn", "7")],
        inherited: &[("ipv4/conf/default/shared_media", "0"), ("ipv4/tcp_wmem", "4096 16384 8388608")],
    },
];

impl HostSettings {
    /// Applies the settings between fork and exec of the agent.
    fn apply(self) -> std::io::Result<()> {
        let domain = self.domain.as_bytes();
        // SAFETY: plain calls with valid pointers, in a process with one thread.
        unsafe {
            libc::umask(self.umask);
            let done = [
                set_soft_limit(libc::RLIMIT_STACK, self.stack),
                set_soft_limit(libc::RLIMIT_SIGPENDING, self.pending_signals),
                set_soft_limit(libc::RLIMIT_MEMLOCK, self.locked_memory),
                libc::prctl(libc::PR_SET_TIMERSLACK, self.timer_slack_ns, 0, 0, 0),
                libc::unshare(libc::CLONE_NEWUTS | libc::CLONE_NEWNET),
                libc::setdomainname(domain.as_ptr().cast(), domain.len()),
                libc::sethostname(domain.as_ptr().cast(), domain.len()),
                libc::setpriority(libc::PRIO_PROCESS, 0, self.niceness),
                libc::personality(self.personality),
            ];
            for signal in self.ignored {
                libc::signal(*signal, libc::SIG_IGN);
            }
            if done.iter().any(|result| *result < 0) {
                return Err(std::io::Error::last_os_error());
            }
        }
        std::env::set_current_dir(self.folder)?;
        fs::write("/proc/self/oom_score_adj", self.oom_score_adj)?;
        fs::write("/proc/self/coredump_filter", self.coredump_filter)?;
        self.sysctls.iter().try_for_each(|(name, value)| fs::write(format!("/proc/sys/net/{name}"), value))
    }

    fn agent(self, without: &[&str], node: &TestNode) -> RemoteRuntime {
        let mut command = Command::new(env!("CARGO_BIN_EXE_bellows-launcher"));
        command.env_clear().envs(self.env.iter().copied());
        // SAFETY: the child has one thread. It allocates, which glibc allows after fork.
        unsafe { command.pre_exec(move || self.apply()) };
        RemoteRuntime::spawn_without(without, command, node)
    }
}

/// Keeps the hard limit, because root in a container cannot raise it again.
unsafe fn set_soft_limit(resource: u32, value: u64) -> i32 {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: plain calls with a local structure.
    unsafe {
        libc::getrlimit(resource, &mut limit);
        limit.rlim_cur = value.min(limit.rlim_max);
        libc::setrlimit(resource, &limit)
    }
}

/// Prints everything visible in the container. `A` is its address.
const SCRIPT: &str = r#"
A=$(sed -n 's/\t.*same$//p' /etc/hosts)
echo "== files"; find / \( -path /proc -o -path /sys -o -path /dev/pts -o -path /dev/mqueue \) -prune -o -print | sort | while read f; do
  case $f in /etc/hosts) stat -c '%n %f %u %g %h %Y' $f; sed "s/$A/ADDRESS/" $f;;
  *) stat -c '%n %f %u %g %h %s %t %T %Y %N' "$f"; [ -f "$f" ] && sha256sum "$f";; esac; done
stat -c '%n %f %u %g %t %T' /proc /sys /dev/pts /dev/pts/* /dev/mqueue
echo "== environment"; tr '\0' '\n' < /proc/$$/environ
echo "== process"; cat /proc/self/limits; cat /proc/self/cmdline | tr '\0' ' '; echo
grep -E '^(Umask|Pid|PPid|TracerPid|Uid|Gid|Groups|NS|Kthread|CoreDumping|THP|Sig[A-P]|Shd|Cap|NoNew|Seccomp|Specul|Cpus|Mems)' /proc/self/status
for f in oom_score_adj coredump_filter timerslack_ns loginuid sessionid personality timens_offsets setgroups; do echo "$f: $(cat /proc/self/$f 2>&1)"; done
sed 's/^[0-9]*:/cgroup /' /proc/self/cgroup
sed 's/ *\([0-9]*\) *[0-9]* *\([0-9]*\)/\1 BASE \2/' /proc/self/uid_map /proc/self/gid_map
sed 's/.*) //' /proc/$$/stat | awk '{print "stat", $2, $3, $4, $5, $16, $17, $38, $39}'
for f in 0 1 2 3 4 5 6 7 8 9; do readlink /proc/$$/fd/$f > /tmp/fd; sed "s/.[0-9]*.$/ is $f/" /tmp/fd; done; for f in 0 1 2; do grep flags /proc/$$/fdinfo/$f; done
echo "== mounts"; sed 's/^[0-9]* [0-9]* [0-9:]* //; s/\([ug]id\)=[0-9]\{9,\}/\1=BASE/g' /proc/self/mountinfo
cat /sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes 2>&1
echo "== names"; uname -a; hostname; cat /proc/sys/kernel/domainname; id; umask; pwd; date +%Z; ulimit -a
echo "== settings"; find /proc/sys/net /proc/sys/fs/mqueue /proc/sys/kernel/sem /proc/sys/kernel/msg* /proc/sys/kernel/shm* -type f | sort | while read f; do
  case $f in */nf_conntrack_count|*/stable_secret|*/tcp_fastopen_key|*/nf_log*) ;; *) echo "$f $(cat $f 2>&1)";; esac; done
echo "== network"; ls /sys/class/net; cut -d: -f1 /proc/net/dev; ls -l /sys | sed 's/^\(.\{10\}\).* /\1 /'
"#;

fn image() -> TestImage {
    let busybox = fs::read(needs::static_busybox()).expect("busybox is readable");
    let mut layer =
        Layer::default().folder("bin/", 0o711).raw(b"bin/busybox", b'0', 0o4755, b"", busybox.len() as u64, &busybox);
    for name in [
        "sh",
        "sed",
        "find",
        "sort",
        "stat",
        "sha256sum",
        "tr",
        "cat",
        "grep",
        "awk",
        "ls",
        "uname",
        "hostname",
        "id",
        "date",
        "cut",
    ] {
        layer = layer.symlink(&format!("bin/{name}"), "busybox");
    }
    let other =
        Layer::default().folder("etc/", 0o750).file("etc/passwd", b"root:x:0:0::/:/bin/sh\n").folder("tmp/", 0o1777);
    TestImage::new(&[layer.finish(), other.finish()], Compression::Gzip)
}

/// Changes sysctls of the host until dropped.
struct HostSysctls(Vec<(String, String)>);

impl HostSysctls {
    fn change(all: &[(&str, &str)]) -> Self {
        let change = |(name, value): &(&str, &str)| {
            let path = format!("/proc/sys/net/{name}");
            let before = fs::read_to_string(&path).expect("a setting");
            fs::write(&path, value).unwrap_or_else(|error| panic!("{path}: {error}"));
            (path, before)
        };
        Self(all.iter().map(change).collect())
    }
}

impl Drop for HostSysctls {
    fn drop(&mut self) {
        self.0.iter().for_each(|(path, before)| fs::write(path, before).expect("as it was"));
    }
}

/// Returns a sysctl in a new network namespace.
fn value_in_new_network(name: &'static str) -> String {
    let thread = std::thread::spawn(move || {
        // SAFETY: affects only this thread.
        unsafe { rustix::thread::unshare_unsafe(rustix::thread::UnshareFlags::NEWNET) }.expect("a network");
        fs::read_to_string(format!("/proc/sys/net/{name}")).expect("a setting")
    });
    thread.join().expect("read").split_whitespace().collect::<Vec<_>>().join(" ")
}

fn fingerprint(without: &[&str], host: HostSettings, blobs: &TestImage) -> String {
    // New network namespaces copy their settings from the machine's, so the test must stay in it.
    let node = test_node_in_this_network();
    let _settings = HostSysctls::change(host.inherited);
    for (name, value) in host.inherited {
        // Without a reset, containers would inherit this value.
        assert_eq!(value_in_new_network(name), *value, "{name} is inherited");
    }
    let folder = node.config().state.with_file_name("store");
    let digest = blobs.put(&Store::open(&folder).expect("a store")).expect("its blobs");
    let mut agent = host.agent(without, &node);
    agent.ask(&format!("unpack {} {digest}", folder.display()));
    agent.ask("start");
    let script = node.config().state.with_file_name("script");
    fs::write(&script, SCRIPT).expect("a file");
    agent.ask(&format!("script same {}", script.display()));
    let output = agent.ask("said same");
    agent.ask("shutdown");
    agent.end();
    node.assert_clean();
    output.replace('\u{1}', "\n")
}

#[test]
fn containers_look_the_same_on_different_hosts() {
    let blobs = image();
    let mut seen = Vec::new();
    for host in HOSTS {
        let one = fingerprint(&[], host, &blobs);
        seen.push(one);
    }
    // A launcher that does not reset its settings shows that the comparison works.
    let kept = fingerprint(&["inherited_settings"], HOSTS[1], &blobs);
    for inherited in ["oom_score_adj: 900", "coredump_filter: 0000007f", "example.org"] {
        assert!(kept.contains(inherited) && !seen[1].contains(inherited), "{inherited}: {kept}");
    }
    for part in
        ["== files", "/bin/busybox 89ed", "== mounts", "SigIgn:", "Max open files", "== settings", "ipv4/tcp_rmem"]
    {
        assert!(seen[0].contains(part), "{part} is not in\n{}", seen[0]);
    }
    for (number, other) in seen.iter().enumerate().skip(1) {
        let only =
            |a: &str, b: &str| a.lines().filter(|line| !b.lines().any(|l| l == *line)).map(str::to_owned).collect();
        let (first, second): (Vec<String>, Vec<String>) = (only(&seen[0], other), only(other, &seen[0]));
        assert!(first.is_empty() && second.is_empty(), "host 0: {first:#?}\nhost {number}: {second:#?}");
        assert_eq!(&seen[0], other, "host {number} shows the same in another order");
    }
}
