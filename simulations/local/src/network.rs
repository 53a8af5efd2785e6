//! Creates the bridge and the links, and limits their rate.
//!
//! Each function sends its requests from a thread inside the namespace that it changes. A host's end of a link is created in the
//! host's namespace: moving it there later would take 15 ms.

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsRawFd;

use ipnet::Ipv4Net;
use netlink_packet_core::DefaultNla;
use netlink_packet_route::link::{InfoData, InfoVeth};
use netlink_packet_route::tc::{TcAttribute, TcHandle, TcMessage, TcOption};
use rtnetlink::{Handle, LinkBridge, LinkMessageBuilder, LinkUnspec, LinkVeth, RouteMessageBuilder};
use tokio_stream::StreamExt;

use crate::enter::{self, inside, own_namespace};
use crate::names::{ClusterName, HostName, OUTSIDE, SWITCH};
use crate::plan::{Host, OWN_OCTET, address_in, candidate_ranges};

/// The link's name inside a host.
const ETH0: &str = "eth0";

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Enter(#[from] enter::Error),
    #[error("cannot open a netlink socket")]
    Socket(#[source] io::Error),
    #[error("cannot {what} {link}")]
    Refused {
        what: &'static str,
        link: String,
        #[source]
        source: rtnetlink::Error,
    },
    #[error(
        "no subnet for hosts is free: every /24 of 10.98.0.0/16 has a route on this machine. Name another one with --range"
    )]
    NoRange,
    #[error("subnet {0} already has a route on this machine: name another one with --range, or omit it")]
    RangeTaken(Ipv4Net),
}

/// Creates the bridge and the link to this machine. Claims `requested` or the first free range and returns it.
pub fn create_switch(cluster: &ClusterName, requested: Option<Ipv4Net>) -> Result<Ipv4Net, Error> {
    let wire = enter::namespace(cluster, &HostName::wire())?;
    let here = own_namespace()?;
    within(&wire, async |netlink| {
        let bridge = LinkBridge::new(SWITCH).up().build();
        netlink.link().add(bridge).execute().await.map_err(refused("create the bridge", SWITCH))?;
        create_veth(&netlink, OUTSIDE, &cluster.uplink(), &here).await
    })?;
    within(&here, async |netlink| claim_subnet(&netlink, &cluster.uplink(), requested).await)
}

/// Connects a host to the bridge and sets its address.
pub fn attach(cluster: &ClusterName, host: &Host) -> Result<(), Error> {
    let wire = enter::namespace(cluster, &HostName::wire())?;
    let there = enter::namespace(cluster, &host.name)?;
    within(&wire, async |netlink| create_veth(&netlink, host.name.as_str(), ETH0, &there).await)?;
    within(&there, async |netlink| {
        up(&netlink, "lo").await?;
        let index = up(&netlink, ETH0).await?;
        let address = netlink.address().add_ip(index, IpAddr::V4(host.address), 24);
        address.execute().await.map_err(refused("set the address of", ETH0))
    })
}

/// Limits the rate of a host's link in both directions, or removes the limit.
pub fn set_link_rate(cluster: &ClusterName, host: &HostName, rate_bits: Option<u64>) -> Result<(), Error> {
    let wire = enter::namespace(cluster, &HostName::wire())?;
    let there = enter::namespace(cluster, host)?;
    within(&wire, async |netlink| set_token_bucket(&netlink, host.as_str(), rate_bits).await)?;
    within(&there, async |netlink| set_token_bucket(&netlink, ETH0, rate_bits).await)
}

/// Removes the link to this machine and returns whether it existed.
pub fn remove_uplink(cluster: &ClusterName) -> Result<bool, Error> {
    let name = cluster.uplink();
    within(&own_namespace()?, async |netlink| match index(&netlink, &name).await {
        Ok(index) => match netlink.link().del_ifindex(index).execute().await {
            Err(error) if !is(&error, nix::libc::ENODEV) => Err(refused("remove", &name)(error)),
            _ => Ok(true),
        },
        Err(Error::Refused { source, .. }) if is(&source, nix::libc::ENODEV) => Ok(false),
        Err(error) => Err(error),
    })
}

/// Runs `work` with a netlink socket that was created in this namespace.
fn within<T: Send>(namespace: &File, work: impl AsyncFnOnce(Handle) -> Result<T, Error> + Send) -> Result<T, Error> {
    inside(namespace, || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Error::Socket)?;
        runtime.block_on(async {
            let (connection, handle, _) = rtnetlink::new_connection().map_err(Error::Socket)?;
            tokio::spawn(connection);
            work(handle).await
        })
    })?
}

/// Creates a veth pair: one end on the bridge, the other in another namespace.
async fn create_veth(netlink: &Handle, near: &str, far: &str, there: &File) -> Result<(), Error> {
    let bridge = index(netlink, SWITCH).await?;
    let peer = LinkMessageBuilder::<LinkUnspec>::new().name(far.to_owned()).setns_by_fd(there.as_raw_fd()).build();
    let pair = LinkMessageBuilder::<LinkVeth>::new(near, far).set_info_data(InfoData::Veth(vec![InfoVeth::Peer(peer)]));
    let pair = pair.controller(bridge).up().build();
    netlink.link().add(pair).execute().await.map_err(refused("create the link", far))
}

/// The kernel refuses a second route to a range, so only one cluster can claim it.
async fn claim_subnet(netlink: &Handle, uplink: &str, requested: Option<Ipv4Net>) -> Result<Ipv4Net, Error> {
    let index = up(netlink, uplink).await?;
    let candidates: Vec<Ipv4Net> = requested.map_or_else(|| candidate_ranges().collect(), |range| vec![range]);
    for range in candidates {
        let route =
            RouteMessageBuilder::<Ipv4Addr>::new_static().destination_prefix(range.network(), range.prefix_len());
        let route = route.output_interface(index).scope(netlink_packet_route::route::RouteScope::Link);
        match netlink.route().add(route.build()).execute().await {
            Ok(()) => {
                let address = netlink.address().add_ip(index, IpAddr::V4(address_in(range, OWN_OCTET)), 32);
                address.execute().await.map_err(refused("set the address of", uplink))?;
                return Ok(range);
            }
            Err(error) if is(&error, nix::libc::EEXIST) => {}
            Err(error) => return Err(refused("add a route to the hosts over", uplink)(error)),
        }
    }
    Err(requested.map_or(Error::NoRange, Error::RangeTaken))
}

async fn up(netlink: &Handle, link: &str) -> Result<u32, Error> {
    let index = index(netlink, link).await?;
    let message = LinkMessageBuilder::<LinkUnspec>::new().ifindex(index).up().build();
    netlink.link().set(message).execute().await.map_err(refused("activate", link))?;
    Ok(index)
}

async fn index(netlink: &Handle, link: &str) -> Result<u32, Error> {
    let mut found = std::pin::pin!(netlink.link().dump().match_name(link.to_owned()).execute());
    match found.next().await {
        Some(Ok(message)) => Ok(message.header.index),
        Some(Err(source)) => Err(refused("find", link)(source)),
        None => Err(refused("find", link)(rtnetlink::Error::RequestFailed)),
    }
}

/// Sets or removes a token bucket at the root of the link. rtnetlink has no builder for it.
async fn set_token_bucket(netlink: &Handle, link: &str, rate_bits: Option<u64>) -> Result<(), Error> {
    let mut message = TcMessage::with_index(index(netlink, link).await?.cast_signed());
    message.header.parent = TcHandle::ROOT;
    let Some(rate_bits) = rate_bits else {
        return match netlink.qdisc().del(message).execute().await {
            // There was no limit.
            Err(error) if !is(&error, nix::libc::ENOENT) => Err(refused("remove the rate limit of", link)(error)),
            _ => Ok(()),
        };
    };
    message.attributes = vec![TcAttribute::Kind("tbf".to_owned()), TcAttribute::Options(bucket(rate_bits))];
    netlink.qdisc().replace(message).execute().await.map_err(refused("limit the rate of", link))
}

/// Builds `struct tc_tbf_qopt` and TCA_TBF_BURST: bursts of 10 ms (at least ten packets) and a queue of 400 ms. The
/// kernel needs no rate table, because the link layer is given.
fn bucket(rate_bits: u64) -> Vec<TcOption> {
    const PARAMETERS: u16 = 1;
    const BURST: u16 = 6;
    const ETHERNET: u8 = 1;
    let rate = u32::try_from(rate_bits / 8).unwrap_or(u32::MAX).max(1);
    let burst = (rate / 100).max(10 * 1_514);
    let queue = (rate / 10).saturating_mul(4).saturating_add(burst);
    let mut parameters = vec![0, ETHERNET, 0, 0, 0, 0, 0, 0];
    parameters.extend(rate.to_ne_bytes());
    parameters.extend([0; 12]);
    parameters.extend(queue.to_ne_bytes());
    parameters.extend([0; 8]);
    let nla = |kind, value: Vec<u8>| TcOption::Other(DefaultNla::new(kind, value));
    vec![nla(PARAMETERS, parameters), nla(BURST, burst.to_ne_bytes().to_vec())]
}

fn refused(what: &'static str, link: &str) -> impl FnOnce(rtnetlink::Error) -> Error {
    let link = link.to_owned();
    move |source| Error::Refused { what, link, source }
}

fn is(error: &rtnetlink::Error, errno: i32) -> bool {
    matches!(error, rtnetlink::Error::NetlinkError(message) if message.code == -errno)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_is_as_the_kernel_reads_it() {
        let options = bucket(8_000_000);
        let TcOption::Other(parameters) = &options[0] else { panic!("{options:?}") };
        let parameters = parameters.value();
        assert_eq!(parameters.len(), 36, "struct tc_tbf_qopt");
        assert_eq!(parameters[8..12], 1_000_000_u32.to_ne_bytes());
        assert_eq!(parameters[24..28], 415_140_u32.to_ne_bytes());
    }
}
