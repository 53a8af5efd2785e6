//! Thin, typed wrappers around kernel interfaces. Constants and structure layouts of the kernel appear only here.

pub mod apparmor;
pub mod assembler;
mod bpf;
pub mod capability;
pub mod cgroup;
pub mod ids;
pub mod interrupt;
pub mod loop_device;
pub mod mount;
pub mod namespace;
pub mod optional;
pub mod pages;
pub mod process;
pub mod seccomp;
pub mod selinux;
pub mod sk_lookup;
pub mod swap;
pub mod sys;
pub mod syscalls;
pub mod threads;
