//! Makes slots from the node's cgroups, networks and id ranges.

use std::os::fd::{AsFd, OwnedFd};

use super::{Ipv4Subnet, RetainedMounts, Slot, SlotError};
use crate::kernel::cgroup::NodeCgroup;
use crate::kernel::optional::if_it_works;
use crate::kernel::{ids, namespace};
use crate::launch::{LayerMode, detects_changes, device_layer, idmapped_device_layer, try_detached_layers};
use crate::net::{ContainerNetwork, NetworkManager};

#[derive(Debug)]
pub struct SlotFactory {
    pub cgroups: NodeCgroup,
    pub networks: NetworkManager,
    /// The device layer that all slots share. `None` with [`LayerMode::Attached`].
    devices: Option<OwnedFd>,
    /// Whether this kernel tells if a container has changed its root file system.
    pub detects_changes: bool,
    pub subnet: Ipv4Subnet,
    uid_base: u32,
}

impl SlotFactory {
    /// Loads the firewall rules. On an error nothing is left behind, and the cgroups are removed if no process is in them.
    pub fn new(cgroups: NodeCgroup, subnet: Ipv4Subnet, uid_base: u32) -> Result<Self, SlotError> {
        let networks = NetworkManager::open(subnet).inspect_err(|_| {
            if let Err(error) = cgroups.remove_if_unused() {
                tracing::warn!(error = &error as &dyn std::error::Error, "cannot remove unused cgroups");
            }
        })?;
        let devices = if_it_works("detached overlay layers", try_detached_layers().and_then(|()| device_layer()));
        let detects_changes = devices.is_some() && if_it_works("exact change times", detects_changes()) == Some(true);
        Ok(Self { cgroups, networks, devices, detects_changes, subnet, uid_base })
    }

    pub fn layer_mode(&self) -> LayerMode {
        if self.devices.is_some() { LayerMode::Detached } else { LayerMode::Attached }
    }

    pub fn make(&self, number: u32) -> Result<Slot, SlotError> {
        let network = self.networks.create(self.subnet.address(number).ok_or(self.no_address())?)?;
        self.make_around(number, network)
    }

    /// Makes the slot of a container that outlived its runtime, around its namespaces. Its sysctls and mounts are
    /// unknown.
    pub fn adopt(&self, number: u32, network: OwnedFd, mounts: OwnedFd) -> Result<Slot, SlotError> {
        let network = self.networks.adopt(self.subnet.address(number).ok_or(self.no_address())?, network)?;
        let mounts = Some(RetainedMounts::Namespace(mounts));
        Ok(Slot { has_changed_settings: true, may_have_volumes: true, mounts, ..self.make_around(number, network)? })
    }

    /// Gives the slot of an ended container a new network with the same address, without its sockets and sysctls.
    pub fn renew_for_restart(&self, slot: &mut Slot, tenant: &str) -> Result<(), SlotError> {
        self.close_orphaned_connections(slot);
        // The new network's counters do not show that this tenant has used the address.
        slot.tenant = Some(tenant.to_owned());
        // A failure may leave the old network without its route.
        slot.has_changed_settings = true;
        slot.network = self.networks.create(slot.network.address)?;
        slot.has_changed_settings = false;
        slot.reset_usage();
        Ok(())
    }

    /// Call it before a network is dropped or reused: a connection whose peer is silent would stay for minutes. Without
    /// `CONFIG_INET_DIAG_DESTROY` it does stay, and the network is not reused.
    pub fn close_orphaned_connections(&self, slot: &Slot) {
        if_it_works("closing sockets", self.networks.close_connections(&slot.network));
    }

    pub fn no_address(&self) -> SlotError {
        SlotError::NoAddress { subnet: self.subnet, room: self.subnet.room() }
    }

    fn make_around(&self, number: u32, network: ContainerNetwork) -> Result<Slot, SlotError> {
        let first_id = ids::first_id(self.uid_base, number).ok_or(SlotError::NoIds(number))?;
        let failed = |what| move |source| SlotError::Mapping { slot: number, what, source };
        let userns = namespace::user_namespace(first_id).map_err(failed("make an id mapping"))?;
        let devices = self.devices.as_ref().map(|shared| idmapped_device_layer(shared.as_fd(), userns.as_fd()));
        Ok(Slot {
            number,
            first_id,
            network,
            devices: devices.transpose().map_err(failed("shift the owners of the device layer"))?,
            group: self.cgroups.group(&group_name(number))?,
            userns,
            image: None,
            previous_image: None,
            tenant: None,
            has_changed_settings: false,
            mounts: None,
            may_have_volumes: false,
            cpu_baseline_us: 0,
        })
    }
}

impl Drop for SlotFactory {
    /// Removes what all slots share, if no container is left.
    fn drop(&mut self) {
        let removed = self.cgroups.remove_if_unused().map_err(SlotError::from);
        let closed = removed.and_then(|unused| if unused { Ok(self.networks.close()?) } else { Ok(()) });
        if let Err(error) = closed {
            let error = &error as &dyn std::error::Error;
            tracing::warn!(error, "cannot remove unused cgroups or firewall rules");
        }
    }
}

/// Returns the name of a slot's cgroup.
pub fn group_name(number: u32) -> String {
    format!("s{number}")
}

/// Returns the slot of a cgroup.
pub fn group_number(name: &str) -> Option<u32> {
    name.strip_prefix('s')?.parse().ok()
}
