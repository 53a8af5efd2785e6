//! BPF instructions and the `bpf` system call.

use std::io;
use std::os::fd::{FromRawFd, OwnedFd};

pub const LOAD_WORD: u8 = 0x61;
pub const AND: u8 = 0x54;
pub const MOVE: u8 = 0xb7;
pub const COPY: u8 = 0xbc;
pub const SHIFT_RIGHT: u8 = 0x74;
pub const JUMP_IF: u8 = 0x15;
pub const JUMP_IF_NOT: u8 = 0x55;
pub const EXIT: u8 = 0x95;

/// Encodes `struct bpf_insn`: code, two registers of 4 bits, offset, immediate value.
pub fn instruction(code: u8, to: u8, from: u8, offset: i16, value: u32) -> u64 {
    u64::from_ne_bytes({
        let [o0, o1] = offset.to_ne_bytes();
        let [v0, v1, v2, v3] = value.to_ne_bytes();
        [code, registers(to, from), o0, o1, v0, v1, v2, v3]
    })
}

/// The order of the bit fields depends on the byte order.
fn registers(to: u8, from: u8) -> u8 {
    if cfg!(target_endian = "little") { to | from << 4 } else { to << 4 | from }
}

/// `union bpf_attr` for BPF_PROG_LOAD.
#[repr(C)]
#[derive(Default)]
struct BpfLoadAttr {
    kind: u32,
    instructions: u32,
    code: u64,
    license: u64,
    log_level: u32,
    log_size: u32,
    log: u64,
    kernel_version: u32,
    flags: u32,
    name: [u8; 16],
    interface: u32,
    expected_attach_type: u32,
}

pub fn load_program(kind: u32, expected_attach_type: u32, name: [u8; 16], code: &[u64]) -> io::Result<OwnedFd> {
    const BPF_PROG_LOAD: libc::c_int = 5;
    let (instructions, code, license) = (code.len() as u32, code.as_ptr() as u64, c"Apache-2.0".as_ptr() as u64);
    bpf_open(
        BPF_PROG_LOAD,
        &BpfLoadAttr { kind, instructions, code, license, name, expected_attach_type, ..BpfLoadAttr::default() },
    )
}

/// Runs a command that returns a descriptor.
pub(super) fn bpf_open<T>(command: libc::c_int, attributes: &T) -> io::Result<OwnedFd> {
    // SAFETY: the kernel just created this descriptor for us.
    bpf(command, attributes).map(|fd| unsafe { OwnedFd::from_raw_fd(fd) })
}

pub(super) fn bpf<T>(command: libc::c_int, attributes: &T) -> io::Result<i32> {
    // SAFETY: the size matches the structure, and the memory that it points to outlives the call.
    let result = unsafe { libc::syscall(libc::SYS_bpf, command, std::ptr::from_ref(attributes), size_of::<T>()) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result as i32) }
}
