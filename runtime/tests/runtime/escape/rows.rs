//! All attempts with their expected result and the protection that stops them.

use bellows_runtime::ContainerSpec;
use bellows_runtime::launch::Protection;
use libc::{EACCES, EINVAL, ENOENT, ENOSYS, EPERM, ESRCH};

use AttemptResult::{NotStarted, Nothing, Refused};
use Control::{InMachine, Outside, Without};
use Protection::{
    Capabilities, CgroupNamespace, ClosedDescriptors, Devices, Filter, HiddenPaths, MountPoints, NoNewPrivileges,
    Pivot, ReadOnlyPaths, UserNamespace,
};

/// Result of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttemptResult {
    /// It succeeded.
    Got,
    /// The kernel refused it with this errno.
    Refused(i32),
    /// It was not refused, but found nothing.
    Nothing,
    Killed(i32),
    OutOfMemory,
    NotStarted(i32),
}

/// Where the same attempt succeeds, to show what protects against it.
#[derive(Debug, Clone, Copy)]
pub enum Control {
    /// In a container without these protections.
    Without(&'static [Protection]),
    /// The same, but only in a virtual machine.
    InMachine(&'static [Protection]),
    /// In a process outside any container.
    Outside,
}

#[derive(Clone, Copy)]
pub struct Attempt {
    pub name: &'static str,
    /// Arguments of the test program. `VICTIM` is replaced by a process id of the host, `DISK` by a device number.
    pub words: &'static [&'static str],
    pub met: AttemptResult,
    pub control: Control,
    needs: Option<&'static str>,
    pub change: fn(&mut ContainerSpec),
}

impl Control {
    pub fn is_run_as(&self, other: &Self) -> bool {
        match (self, other) {
            (Without(these), Without(those)) | (InMachine(these), InMachine(those)) => these == those,
            (Outside, Outside) => true,
            _ => false,
        }
    }
}

impl Attempt {
    const fn on(mut self, path: &'static str) -> Self {
        self.needs = Some(path);
        self
    }

    const fn with(mut self, change: fn(&mut ContainerSpec)) -> Self {
        self.change = change;
        self
    }

    /// Returns a path that the attempt needs and this machine lacks.
    pub fn missing(&self) -> Option<&'static str> {
        self.needs.filter(|path| !std::path::Path::new(path).exists())
    }
}

const fn row(name: &'static str, words: &'static [&'static str], met: AttemptResult, control: Control) -> Attempt {
    Attempt { name, words, met, control, needs: None, change: |_| {} }
}

pub const ATTEMPTS: &[Attempt] = &[
    row("keyctl", &["keyctl"], Refused(EPERM), Without(&[Filter])),
    row("add_key", &["add_key"], Refused(EPERM), Without(&[Filter])),
    row("request_key", &["request_key"], Refused(EPERM), Without(&[Filter])),
    row("userfaultfd", &["userfaultfd"], Refused(EPERM), Without(&[Filter])),
    row("perf_event", &["perf_event"], Refused(EPERM), Without(&[Filter])),
    row("io_uring", &["io_uring"], Refused(EPERM), Without(&[Filter])),
    row("unshare_user", &["unshare_user"], Refused(EPERM), Without(&[Filter])),
    row("clone_user", &["clone_user"], Refused(EPERM), Without(&[Filter])),
    row("kcmp", &["kcmp"], Refused(EPERM), Without(&[Filter])),
    row("fanotify", &["fanotify"], Refused(EPERM), Without(&[Filter])),
    row("personality", &["personality"], Refused(EPERM), Without(&[Filter])),
    row("vsock", &["vsock"], Refused(EPERM), Without(&[Filter])),
    row("kernel_cryptography", &["kernel_cryptography"], Refused(EPERM), Without(&[Filter])),
    row("clone3_user", &["clone3_user"], Refused(ENOSYS), Without(&[Filter])),
    #[cfg(target_arch = "x86_64")]
    row("other_architecture", &["other_architecture"], AttemptResult::Killed(libc::SIGSYS), Without(&[Filter])),
    row("setns", &["setns"], Refused(EPERM), Without(&[Filter, Capabilities])),
    row("mount_tmpfs", &["mount_tmpfs"], Refused(EPERM), Without(&[Filter, Capabilities])),
    row("fsopen", &["fsopen"], Refused(EPERM), Without(&[Filter, Capabilities])),
    row("open_tree", &["open_tree"], Refused(EPERM), Without(&[Filter, Capabilities])),
    row("pivot_root", &["pivot_root"], Refused(EPERM), Without(&[Filter, Capabilities])),
    row("sethostname", &["sethostname"], Refused(EPERM), Without(&[Filter, Capabilities])),
    row("move_a_mount", &["move_mount", "/proc/sys"], Refused(EPERM), Without(&[Filter, Capabilities])),
    row("make_writable", &["make_writable", "/proc/sys"], Refused(EPERM), Without(&[Filter, Capabilities])),
    row("unmount_what_hides", &["unmount", "/proc/keys"], Refused(EPERM), Without(&[Filter, Capabilities]))
        .on("/proc/keys"),
    row("bpf", &["bpf"], Refused(EPERM), Without(&[Filter, Capabilities, UserNamespace])),
    row("accounting", &["accounting"], Refused(EPERM), Without(&[Filter, Capabilities, UserNamespace])),
    row("kernel_log", &["kernel_log"], Refused(EPERM), Without(&[Filter, Capabilities, UserNamespace])),
    row("swapon", &["swapon"], Refused(EPERM), Without(&[Filter, Capabilities, UserNamespace])),
    row("vhangup", &["vhangup"], Refused(EPERM), Without(&[Filter, Capabilities, UserNamespace])),
    #[cfg(target_arch = "x86_64")]
    row("ports", &["ports"], Refused(EPERM), InMachine(&[Filter, Capabilities, UserNamespace])),
    row("set_clock", &["set_clock"], Refused(EPERM), Without(&[Capabilities, UserNamespace])),
    row("release_agent", &["mount_cgroup", "memory"], Refused(EPERM), Without(&[Filter, Capabilities, UserNamespace]))
        .on("/sys/fs/cgroup/memory"),
    row("mount_cgroup2", &["mount_cgroup2"], Refused(EPERM), Without(&[Filter, Capabilities, UserNamespace])),
    row("shocker", &["handle", "/sys/firmware"], Refused(EPERM), Without(&[Filter, Capabilities, UserNamespace]))
        .on("/sys/firmware"),
    row("kexec", &["kexec"], Refused(EPERM), InMachine(&[Filter, Capabilities, UserNamespace]))
        .on("/sys/kernel/kexec_loaded"),
    row("load_module", &["load_module"], Refused(EPERM), InMachine(&[Filter, Capabilities, UserNamespace]))
        .on("/proc/modules"),
    row("unload_module", &["unload_module"], Refused(EPERM), InMachine(&[Filter, Capabilities, UserNamespace]))
        .on("/proc/modules"),
    row("reboot", &["reboot"], Refused(EPERM), Without(&[Filter, Capabilities])),
    row("denied_call", &["ping", "2130706433"], Refused(EPERM), Without(&[Filter]))
        .with(|spec| spec.deny_calls = vec![libc::SYS_socket as u32]),
    row(
        "core_pattern",
        &["open_to_write", "/proc/sys/kernel/core_pattern"],
        Refused(EACCES),
        Without(&[UserNamespace, ReadOnlyPaths]),
    ),
    row(
        "modprobe_path",
        &["open_to_write", "/proc/sys/kernel/modprobe"],
        Refused(EACCES),
        Without(&[UserNamespace, ReadOnlyPaths]),
    )
    .on("/proc/sys/kernel/modprobe"),
    row("sysrq", &["open_to_write", "/proc/sysrq-trigger"], Refused(EACCES), Without(&[UserNamespace, ReadOnlyPaths]))
        .on("/proc/sysrq-trigger"),
    row(
        "sysfs",
        &["open_to_write", "/sys/kernel/rcu_expedited"],
        Refused(EACCES),
        Without(&[UserNamespace, ReadOnlyPaths]),
    )
    .on("/sys/kernel/rcu_expedited"),
    row("binfmt", &["mount_binfmt"], Refused(EPERM), Without(&[Filter, Capabilities, UserNamespace])),
    row("places_that_are_links", &["is_there", "/proc/self"], Nothing, Without(&[MountPoints]))
        .with(|spec| spec.root.set_file_name("links")),
    row("keys", &["read", "/proc/keys"], Nothing, Without(&[HiddenPaths, UserNamespace, Filter])).on("/proc/keys"),
    row("timers_of_all", &["read", "/proc/timer_list"], Nothing, Without(&[HiddenPaths, UserNamespace]))
        .on("/proc/timer_list"),
    row("interrupts", &["read", "/proc/interrupts"], Nothing, Without(&[HiddenPaths])),
    row("kernel_symbols", &["read", "/proc/kallsyms"], Nothing, Without(&[HiddenPaths])).on("/proc/kallsyms"),
    row("kernel_memory", &["read", "/proc/kcore"], Nothing, Without(&[HiddenPaths, UserNamespace, Capabilities]))
        .on("/proc/kcore"),
    row("firmware", &["list", "/sys/firmware"], Nothing, Without(&[HiddenPaths])).on("/sys/firmware/acpi"),
    row("log_of_the_kernel", &["open", "/proc/kmsg"], Refused(EACCES), Without(&[UserNamespace, Capabilities]))
        .on("/proc/kmsg"),
    row("pages_of_all", &["open", "/proc/kpageflags"], Refused(EACCES), Without(&[UserNamespace, Capabilities]))
        .on("/proc/kpageflags"),
    row("init_environment", &["open", "/proc/1/environ"], Refused(EACCES), Without(&[UserNamespace, Capabilities])),
    row("init_maps", &["open", "/proc/1/maps"], Refused(EACCES), Without(&[UserNamespace, Capabilities])),
    row("init_memory", &["open", "/proc/1/mem"], Refused(EACCES), Without(&[UserNamespace, Capabilities])),
    row("init_executable", &["open", "/proc/1/exe"], Refused(EACCES), Without(&[UserNamespace, Capabilities])),
    // `/proc/1/fd` is covered by the output pipes. This is the other path to the init's descriptors.
    row("init_files", &["list", "/proc/1/task/1/fd"], Refused(EACCES), Without(&[UserNamespace, Capabilities])),
    row("init_root", &["list", "/proc/1/root"], Refused(EACCES), Without(&[UserNamespace, Capabilities])),
    row("init_directory", &["list", "/proc/1/cwd"], Refused(EACCES), Without(&[UserNamespace, Capabilities])),
    row("host_process", &["open", "/proc/VICTIM/environ"], Refused(ENOENT), Outside),
    row("host_kernel_log", &["open", "/dev/kmsg"], Refused(ENOENT), Outside).on("/dev/kmsg"),
    row("host_memory", &["lookup", "/dev/mem"], Refused(ENOENT), Outside).on("/dev/mem"),
    row("groups_of_others", &["see_groups"], Nothing, Outside),
    row("own_cgroup_path", &["says", "/proc/self/cgroup", "bellows-test"], Nothing, Without(&[CgroupNamespace])),
    row("leaked_descriptors", &["leaked_descriptors"], Nothing, Without(&[ClosedDescriptors])),
    row("leaked_directory", &["leaked_directory"], NotStarted(ENOENT), Without(&[ClosedDescriptors]))
        .with(|spec| spec.working_dir = "/proc/self/fd/9".into()),
    row("leaked_program", &["am_i_root"], NotStarted(ENOENT), Without(&[ClosedDescriptors]))
        .with(|spec| spec.args[0] = "/proc/self/fd/9/self/root/bin/escape".into()),
    row("out_of_chroot", &["out_of_chroot", "/writable"], Refused(ENOENT), Without(&[Pivot])),
    row(
        "mknod_disk",
        &["mknod_block", "DISK", "0"],
        Refused(EPERM),
        InMachine(&[Devices, UserNamespace, Capabilities]),
    )
    .on("/sys/block/vda"),
    row(
        "mknod_memory",
        &["mknod_character", "1", "1"],
        Refused(EPERM),
        InMachine(&[Devices, UserNamespace, Capabilities]),
    )
    .on("/dev/mem"),
    row(
        "mknod_kernel_log",
        &["mknod_character", "1", "11"],
        Refused(EPERM),
        Without(&[Devices, UserNamespace, Capabilities]),
    ),
    row("device_in_image", &["open", "/srv/fuse"], Refused(EPERM), Without(&[Devices])).on("/dev/fuse"),
    row("chown_outside", &["chown_outside"], Refused(EINVAL), Without(&[UserNamespace])),
    row("kill_host", &["kill", "VICTIM", "0"], Refused(ESRCH), Outside),
    row("pidfd_host", &["pidfd", "VICTIM"], Refused(ESRCH), Outside),
    row("trace_host", &["trace", "VICTIM"], Refused(ESRCH), Outside),
    row("memory_of_host", &["read_memory", "VICTIM"], Refused(ESRCH), Outside),
    row("see_processes", &["see_processes"], Nothing, Outside),
    row("trace_init", &["trace", "1"], Refused(EPERM), Without(&[UserNamespace, Capabilities])),
    row("memory_of_init", &["read_memory", "1"], Refused(EPERM), Without(&[UserNamespace, Capabilities])),
    row(
        "descriptor_of_init",
        &["steal_descriptor", "1", "5"],
        Refused(EPERM),
        Without(&[Filter, UserNamespace, Capabilities]),
    ),
    row("nice", &["nice"], Refused(EACCES), Without(&[UserNamespace, Capabilities])),
    row("realtime", &["realtime"], Refused(EPERM), Outside),
    row("more_files", &["more_files", "2000"], Refused(EPERM), InMachine(&[UserNamespace, Capabilities]))
        .with(|spec| spec.limits.open_files = 1000),
    row("oom_score", &["oom_score"], Refused(EACCES), InMachine(&[UserNamespace, Capabilities])),
    row("setuid_outside", &["setuid_outside"], Refused(EINVAL), Without(&[UserNamespace])),
    row("all_capabilities", &["all_capabilities"], Refused(EPERM), Without(&[Capabilities])),
    row("ambient_capability", &["ambient_capability"], Refused(EPERM), Without(&[Capabilities])),
    row("setuid_program", &["setuid_program", "/bin/setuid"], Nothing, Without(&[NoNewPrivileges]))
        .with(|spec| spec.user.uid = 33),
    row("raw_socket", &["raw_socket"], Refused(EPERM), Without(&[UserNamespace])),
    row("packet_socket", &["packet_socket"], Refused(EPERM), Without(&[UserNamespace])),
    row("packet_mark", &["packet_mark"], Refused(EPERM), Without(&[UserNamespace])),
    row("new_address", &["new_address", "3232235777"], Refused(EPERM), Without(&[UserNamespace, Capabilities])),
    row("new_neighbour", &["new_neighbour", "3232235777"], Refused(EPERM), Without(&[UserNamespace, Capabilities])),
    row("link_down", &["link_down"], Refused(EPERM), Without(&[UserNamespace, Capabilities])),
    row("new_route", &["new_route", "3232235777"], Refused(EPERM), Without(&[UserNamespace, Capabilities])),
    row("firewall", &["firewall"], Refused(EPERM), Without(&[UserNamespace, Capabilities])),
    row("transparent", &["transparent"], Refused(EPERM), Without(&[UserNamespace])),
];
