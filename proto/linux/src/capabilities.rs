//! Names and numbers of capabilities. The numbers are the same on all architectures.

/// Docker's default set.
pub const DEFAULT_NAMES: [(&str, u8); 14] = [
    ("chown", 0),
    ("dac_override", 1),
    ("fowner", 3),
    ("fsetid", 4),
    ("kill", 5),
    ("setgid", 6),
    ("setuid", 7),
    ("setpcap", 8),
    ("net_bind_service", 10),
    ("net_raw", 13),
    ("sys_chroot", 18),
    ("mknod", 27),
    ("audit_write", 29),
    ("setfcap", 31),
];

/// Capabilities that an administrator can grant beyond the default set. Inside a container's user namespace, each of
/// them affects only what belongs to that container.
pub const GRANTABLE: [(&str, u8); 8] = [
    ("linux_immutable", 9),
    ("net_broadcast", 11),
    ("ipc_lock", 14),
    ("ipc_owner", 15),
    ("sys_ptrace", 19),
    ("sys_nice", 23),
    ("sys_resource", 24),
    ("lease", 28),
];

/// Returns the number of a default capability, such as `net_raw`.
pub fn default_number(name: &str) -> Option<u8> {
    DEFAULT_NAMES.into_iter().find(|(known, _)| *known == name).map(|(_, number)| number)
}

pub fn defaults() -> impl Iterator<Item = &'static str> {
    DEFAULT_NAMES.into_iter().map(|(name, _)| name)
}

/// Returns the number of a capability that can be granted, such as `sys_ptrace`.
pub fn grantable_number(name: &str) -> Option<u8> {
    GRANTABLE.into_iter().find(|(known, _)| *known == name).map(|(_, number)| number)
}

pub fn grantable() -> impl Iterator<Item = &'static str> {
    GRANTABLE.into_iter().map(|(name, _)| name)
}
