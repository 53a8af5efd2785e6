//! The end of the child's work: it becomes the init, or does the init's work if the program has already ended. The rules of [`super::child`]
//! apply.

use std::ffi::c_char;

use super::child::{ChildContext, at, call, exit, reset_affinity};

/// The first of the init's descriptors: two pipes, two logs, the record.
const INIT_FIRST_FD: usize = 3;
/// Descriptors are moved here first, so that they do not overwrite each other while they are put in place.
const PARKED_FIRST_FD: usize = 64;

/// Offset of the exit data in the record. `handle/record.rs` and the init have the same layout.
const RECORD_END: usize = 32;
#[repr(C)]
struct ExitData {
    ended: u32,
    status: i32,
    unix_ms: u64,
}

/// Executes the init with its descriptors in place. If a short-lived program has already ended, this process does the init's work itself.
pub fn become_init(shared: &ChildContext<'_>) -> isize {
    let mut parked = [0_usize; 5];
    for (to, from) in parked.iter_mut().zip(shared.init_fds) {
        let result = call(libc::SYS_fcntl, [from as usize, libc::F_DUPFD_CLOEXEC as usize, PARKED_FIRST_FD, 0, 0, 0]);
        if result < 0 {
            return result;
        }
        *to = result as usize;
    }
    let executable =
        call(libc::SYS_fcntl, [shared.init as usize, libc::F_DUPFD_CLOEXEC as usize, PARKED_FIRST_FD, 0, 0, 0]);
    if executable < 0 {
        return executable;
    }
    for (place, from) in parked.iter().enumerate() {
        let result = call(libc::SYS_dup3, [*from, INIT_FIRST_FD.wrapping_add(place), 0, 0, 0, 0]);
        if result < 0 {
            return result;
        }
    }
    let mut digits = [0_u8; DIGITS];
    let mut argv = shared.init_argv;
    if let Some(status) = program_status() {
        // After a failure the init also records the usage of the writable layer.
        if status == 0 {
            end_with_program(status);
        }
        argv[2] = decimal(status.cast_unsigned(), &mut digits);
    }
    reset_affinity(shared);
    let empty = [0_usize; 1];
    let flags = libc::AT_EMPTY_PATH as usize;
    let (argv, empty) = (argv.as_ptr() as usize, &raw const empty as usize);
    call(libc::SYS_execveat, [executable as usize, at(c""), argv, empty, flags, 0])
}

/// Returns the program's wait status if it has ended. This reaps it, so no other process can ask again.
fn program_status() -> Option<i32> {
    const PROGRAM: isize = 2;
    let mut status = 0_i32;
    let ended = call(libc::SYS_wait4, [PROGRAM as usize, &raw mut status as usize, libc::WNOHANG as usize, 0, 0, 0]);
    (ended == PROGRAM).then_some(status)
}

/// Records the exit and ends this process, unless the program has left other processes or unread output, which the init must handle.
/// Processes that entered the container from outside end with it, as they do with an init. Called with the init's descriptors in place.
fn end_with_program(status: i32) {
    const OUT: i32 = INIT_FIRST_FD as i32;
    const ERR: i32 = OUT + 1;
    const RECORD: usize = INIT_FIRST_FD + 4;
    let anybody = -1_isize as usize;
    let alone = call(libc::SYS_wait4, [anybody, 0, libc::WNOHANG as usize, 0, 0, 0]) == -(libc::ECHILD as isize);
    let mut outputs = [OUT, ERR].map(|fd| libc::pollfd { fd, events: libc::POLLIN, revents: 0 });
    let at_once = [0_u64; 2];
    // This process still holds the writing ends, so POLLIN cannot mean end of file.
    let silent = call(libc::SYS_ppoll, [outputs.as_mut_ptr() as usize, 2, &raw const at_once as usize, 0, 8, 0]) == 0;
    if alone && silent {
        let data = ExitData { ended: 1, status, unix_ms: super::clock_ns(libc::CLOCK_REALTIME) / 1_000_000 };
        let length = size_of::<ExitData>();
        let outcome = call(libc::SYS_pwrite64, [RECORD, &raw const data as usize, length, RECORD_END, 0, 0]);
        if outcome == length as isize {
            exit(0);
        }
    }
}

/// Digits of a `u32` and the terminating NUL.
const DIGITS: usize = 11;

fn decimal(mut value: u32, digits: &mut [u8; DIGITS]) -> *const c_char {
    let mut first = DIGITS - 1;
    loop {
        first = first.wrapping_sub(1);
        digits[first.min(DIGITS - 2)] = b'0' + (value % 10) as u8;
        value /= 10;
        if value == 0 || first == 0 {
            return digits.as_ptr().wrapping_add(first).cast();
        }
    }
}
