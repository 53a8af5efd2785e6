//! The launcher: a small single-threaded process that starts containers on request.
//!
//! It lives in its own, nearly empty mount namespace, which is cheap to copy for each container and contains no host path that could leak.
//! It cannot be dumped or traced and ends when its runtime's socket closes. Its containers live on, because their init is inside them.

pub(crate) mod bundle;
pub(crate) mod child;
mod child_init;
mod child_paths;
mod context;
pub(crate) mod describe;
mod devices;
mod entered_process;
mod exec_error;
mod exec_supervisor;
mod file_copy;
mod inherited_settings;
mod join;
mod overlay;
mod own_root;
mod phases;
mod protections;
mod rootfs;
mod server;
mod setup;
mod terminal;
pub mod wire;
mod writable_layer;

pub(crate) use context::raise_open_files;
pub(crate) use devices::{layer as device_layer, shifted as idmapped_device_layer};
pub use overlay::LayerMode;
pub(crate) use overlay::try_detached as try_detached_layers;
pub(crate) use own_root::{try_covering_own_fds, try_empty_root, try_overlay_in_small_root, unshare_mounts};
pub use phases::LaunchPhase;
#[doc(hidden)]
pub use protections::Protection;
#[cfg(feature = "weakened-launcher")]
#[doc(hidden)]
pub use protections::weakened_launcher_main;
pub use rootfs::RootfsOrigin;
pub(crate) use rootfs::{Rootfs, RootfsFingerprint, detects_changes};
pub use server::launcher_main;
pub(crate) use setup::{clock_ns, now_ns};
pub(crate) use terminal::resize;

/// The descriptor at which the launcher finds its socket.
pub const SOCKET_FD: i32 = 3;

/// Set in the environment of a launcher that only keeps its standard input open, until it is killed.
pub(crate) const HOLDER_VARIABLE: &str = "BELLOWS_HOLDS_FILES_OF";

/// Where cgroups are mounted.
pub(crate) const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// Names the environment variable with the number of the CPU that a launcher uses.
pub const CPU_VARIABLE: &str = "BELLOWS_LAUNCHER_CPU";

/// Set in a launcher's environment if the runtime uses [`LayerMode::Detached`]. A probe of the launcher's own could disagree.
pub(crate) const DETACHED_LAYERS_VARIABLE: &str = "BELLOWS_LAUNCHER_DETACHED_LAYERS";

/// The freestanding init, compiled from `init/init.rs`.
pub const INIT: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/init"));

/// The init's first argument, by which it is recognised.
pub(crate) const INIT_NAME: &std::ffi::CStr = c"init";

/// A freestanding program for tests and measurements, compiled from `init/payload.rs`.
pub const PAYLOAD: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/payload"));

/// A freestanding program that tries to escape from a container, compiled from `escape/`. For tests.
pub const ESCAPE: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/escape"));
