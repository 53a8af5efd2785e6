//! Test program that makes one forbidden attempt inside a container: `escape NAME [ARGUMENT..]`.
//!
//! Exit code 0 means that the attempt succeeded, an errno that the kernel refused it, and 200 that it was not refused but found nothing. Attempts use
//! invalid arguments where possible: an error that the kernel reports only after its permission check counts as success, without doing harm.
//! `tests/runtime/escape/` lists all attempts with the expected result and the protection that stops each.
#![no_std]
#![no_main]

include!("../init/bare.rs");

mod bombs;
mod facilities;
mod network;
mod numbers;
mod packets;
mod paths;
mod processes;
mod tools;

use tools::Arguments;

#[unsafe(no_mangle)]
unsafe extern "C" fn entry(stack: *const usize) -> ! {
    let words = Arguments(stack);
    let name = words.word(1).unwrap_or(b"");
    let all = [facilities::ATTEMPTS, paths::ATTEMPTS, processes::ATTEMPTS, network::ATTEMPTS, bombs::ATTEMPTS];
    for (word, attempt) in all.iter().copied().flatten() {
        if tools::equal(word.to_bytes(), name) {
            exit(code(attempt(&words)));
        }
    }
    exit(tools::UNKNOWN_ATTEMPT)
}

fn code(answer: isize) -> usize {
    if answer < 0 { answer.unsigned_abs() } else { 0 }
}

/// # Safety
/// See memcmp in C. The compiler calls it for comparisons.
#[unsafe(no_mangle)]
unsafe extern "C" fn bcmp(a: *const core::ffi::c_void, b: *const core::ffi::c_void, n: usize) -> i32 {
    let (a, b) = (a.cast::<u8>(), b.cast::<u8>());
    let mut i = 0;
    while i < n {
        // SAFETY: within the n bytes that the caller guarantees. Volatile, because the compiler would turn the loop into a call to bcmp.
        if unsafe { a.add(i).read_volatile() != b.add(i).read_volatile() } {
            return 1;
        }
        i += 1;
    }
    0
}
