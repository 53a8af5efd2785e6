use std::io;
use std::net::Ipv4Addr;

use super::conntrack::NEEDS_MODULE;
use super::subnet::Ipv4Subnet;

/// A failed network operation, most often on the network of one container address.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    #[error("cannot open a netlink socket (protocol {protocol})")]
    Open {
        protocol: i32,
        #[source]
        source: io::Error,
    },
    #[error("cannot {action} the network namespace of {address}")]
    Namespace {
        address: Ipv4Addr,
        action: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("cannot write {value:?} to /proc/sys/net/{name} in the network namespace of {address}")]
    Sysctl {
        address: Ipv4Addr,
        name: &'static str,
        value: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("cannot {action} for {address}")]
    Configure {
        address: Ipv4Addr,
        action: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("cannot read the firewall rules")]
    ReadRules(#[source] io::Error),
    #[error("cannot load the firewall rules that isolate replicas")]
    LoadRules(#[source] io::Error),
    #[error(
        "the firewall rules that isolate replicas need the capability CAP_NET_ADMIN: run as root, and if this is a container or a service, give it that capability"
    )]
    RulesNotPermitted(#[source] io::Error),
    #[error(
        "the firewall rules that isolate replicas need the kernel module {name}: run `modprobe {name}`, or use a kernel built with {option}",
        name = module.name,
        option = module.option
    )]
    ModuleMissing {
        module: KernelModule,
        #[source]
        source: io::Error,
    },
    #[error("cannot list tracked connections, so a later replica could continue those of this one; {NEEDS_MODULE}")]
    ListConnections(#[source] io::Error),
    #[error("cannot remove the firewall table")]
    RemoveRules(#[source] io::Error),
    #[error("the addresses {subnet} are already used by {user} on this machine: choose another range")]
    RangeInUse { subnet: Ipv4Subnet, user: String },
    #[error("cannot check whether the addresses {subnet} are in use")]
    LockRange {
        subnet: Ipv4Subnet,
        #[source]
        source: io::Error,
    },
    #[error("cannot set net.ipv4.conf.*.forwarding, which apps with egress need")]
    Forwarding(#[source] io::Error),
    #[error("cannot check or change the routing rule for the addresses {subnet}")]
    RoutingRule {
        subnet: Ipv4Subnet,
        #[source]
        source: io::Error,
    },
    #[error("cannot read the network counters of {address}")]
    Counters {
        address: Ipv4Addr,
        #[source]
        source: io::Error,
    },
    #[error("cannot connect to {address}:{port}")]
    Connect {
        address: Ipv4Addr,
        port: u16,
        #[source]
        source: io::Error,
    },
}

/// A part of nf_tables that a kernel can lack. The kernel loads an installed module by itself when a rule needs it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KernelModule {
    name: &'static str,
    option: &'static str,
}

impl KernelModule {
    pub(super) const TABLES: Self = Self { name: "nf_tables", option: "CONFIG_NF_TABLES_INET" };
    pub(super) const ROUTES: Self = Self { name: "nft_fib_inet", option: "CONFIG_NFT_FIB_INET" };
    pub(super) const REJECT: Self = Self { name: "nft_reject_inet", option: "CONFIG_NFT_REJECT" };
    pub(super) const CONNECTIONS: Self = Self { name: "nft_ct", option: "CONFIG_NFT_CT" };
    pub(super) const NAT: Self = Self { name: "nft_chain_nat", option: "CONFIG_NFT_NAT" };
    pub(super) const MASQUERADE: Self = Self { name: "nft_masq", option: "CONFIG_NFT_MASQ" };
}

impl NetError {
    /// Explains why the kernel rejected a request that needs `module`.
    pub(super) fn rules_rejected(module: KernelModule, source: io::Error) -> Self {
        match source.raw_os_error() {
            Some(libc::EPERM) => Self::RulesNotPermitted(source),
            Some(libc::ENOENT | libc::EOPNOTSUPP | libc::EAFNOSUPPORT | libc::EPROTONOSUPPORT) => {
                Self::ModuleMissing { module, source }
            }
            _ => Self::LoadRules(source),
        }
    }

    /// Explains why the first request to nf_tables failed. Without that module, netfilter answers a query with EINVAL.
    pub(super) fn no_tables(source: io::Error) -> Self {
        match source.raw_os_error() {
            Some(libc::EINVAL) => Self::ModuleMissing { module: KernelModule::TABLES, source },
            _ => Self::rules_rejected(KernelModule::TABLES, source),
        }
    }

    pub(super) fn namespace(address: Ipv4Addr, action: &'static str) -> impl Fn(io::Error) -> Self {
        move |source| Self::Namespace { address, action, source }
    }

    pub(super) fn configure(address: Ipv4Addr, action: &'static str) -> impl Fn(io::Error) -> Self {
        move |source| Self::Configure { address, action, source }
    }

    pub(super) fn counters(address: Ipv4Addr) -> impl Fn(io::Error) -> Self {
        move |source| Self::Counters { address, source }
    }
}
