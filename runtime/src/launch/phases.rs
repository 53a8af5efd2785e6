//! The phases of a launch whose end is recorded.

macro_rules! phases {
    ($($name:ident = $text:literal,)*) => {
        /// A phase of a launch.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
        pub enum LaunchPhase {
            $($name,)*
        }

        impl LaunchPhase {
            /// Returns the description for people.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$name => $text,)*
                }
            }
        }
    };
}

phases! {
    SlotAcquired = "slot acquired",
    RequestSent = "record written, request sent to launcher",
    Planned = "launcher: steps planned",
    WritableLayerReady = "launcher: writable layer and files of /etc",
    OverlayMounted = "launcher: overlay",
    PipesReady = "launcher: output pipes",
    SysReady = "launcher: /sys",
    Cloned = "launcher: first process cloned",
    IdsMapped = "launcher: ids mapped",
    CgroupsJoined = "launcher: cgroups joined",
    ChildStarted = "child: started",
    RootAttached = "child: root attached",
    ProcMounted = "/proc mounted",
    SysAttached = "child: /sys attached",
    DevMounted = "child: /dev/pts, /dev/mqueue",
    PathsHidden = "child: paths hidden",
    PathsProtected = "child: paths made read-only",
    RootChanged = "child: root changed",
    HostUnmounted = "child: host's tree unmounted, host name",
    Resumed = "child: resumed by launcher",
    LimitsSet = "child: cgroup namespace, root, rlimits",
    StdioConnected = "child: descriptors",
    CapabilitiesDropped = "child: capabilities dropped",
    FilterInstalled = "child: system call filter",
    ProgramExecuted = "launcher: program executed",
    ReplyReceived = "reply received from launcher",
    ProcessRecorded = "process recorded",
    Ended = "program, init and namespaces ended",
    Reaped = "exit read, slot released",
    Forgotten = "record blank, directory released",
}
