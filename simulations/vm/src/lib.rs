//! Boots small virtual machines from an initramfs, Debian's cloud kernel and qemu. `bellows bench launch` compares their start with that
//! of a container. Tests use them for kernels, cgroup hierarchies and processors that this machine does not have.
//!
//! ```text
//! Initramfs (cpio) ─┐
//! kernel()  ────────┼─▶ Machine ──run──▶ its console, line by line, until an expected word appears
//! qemu()    ────────┘      ▲
//!                        Guest: busybox, modules, programs of this machine; runs a script
//! ```
//! The machines have no disk and no network: the initramfs is the input, the console is the output.

mod find;
mod guest;
mod initramfs;
mod machine;
mod modules;

pub use find::{GuestKernel, Missing, arm_program, kernel, qemu};
pub use guest::{Guest, GuestRun, PackError};
pub use initramfs::Initramfs;
pub use machine::{Acceleration, ConsoleOutput, Error, Hardware, Machine};
