//! Keeps a second writer away from the volumes of containers that run but could not be adopted.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use bellows_agent_core::{ReplicaId, SpecDigest};
use bellows_runtime::handle::AdoptedContainer;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::replicas::containers::parse_container_id;
use crate::state_dir::spec_store::SpecStore;
use crate::volumes::{UNMANAGED, VolumeStore};

/// Claims the volumes of all `live` replicas without a running container, until every unmanaged container has ended. Which of these
/// replicas such a container belongs to is unknown.
pub(crate) fn hold_volumes(
    adopted: &[AdoptedContainer],
    live: &BTreeMap<ReplicaId, SpecDigest>,
    specs: &SpecStore,
    volumes: &Arc<VolumeStore>,
) {
    let mut missing = live.clone();
    let mut inits = Vec::new();
    for container in adopted {
        match container {
            AdoptedContainer::Running(running) => {
                if let Some((replica, _)) = parse_container_id(&running.id) {
                    missing.remove(&replica);
                }
            }
            AdoptedContainer::Unmanaged(unmanaged) => inits.push(unmanaged.pidfd.try_clone()),
            AdoptedContainer::Ended(_) => {}
        }
    }
    if inits.is_empty() {
        return;
    }
    for spec in missing.values().filter_map(|digest| specs.find(digest)) {
        for volume in spec.mounts.iter().flat_map(|mounts| &mounts.volumes) {
            volumes.adopt_claim(UNMANAGED, spec, volume);
        }
    }
    let volumes = Arc::downgrade(volumes);
    let release = move || match await_exits(inits) {
        Ok(()) => volumes.upgrade().iter().for_each(|volumes| volumes.release(UNMANAGED)),
        Err(error) => report_unwatched(&error),
    };
    if let Err(error) = std::thread::Builder::new().name("unmanaged".to_owned()).spawn(release) {
        report_unwatched(&error);
    }
}

fn await_exits(inits: Vec<io::Result<OwnedFd>>) -> io::Result<()> {
    for init in inits {
        let init = init?;
        loop {
            match poll(&mut [PollFd::new(init.as_fd(), PollFlags::POLLIN)], PollTimeout::NONE) {
                Ok(_) => break,
                Err(Errno::EINTR) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
    }
    Ok(())
}

fn report_unwatched(error: &io::Error) {
    tracing::error!(%error, "cannot watch a container that is not adopted: restart the agent after you have stopped the container");
}
