//! Exhausts resources. Attempts that keep them print `full`, so that the test can check other containers meanwhile.

use crate::numbers as nr;
use crate::tools::{
    Arguments, Attempt, CREATE, HERE, READ_WRITE, WRITE, at, close, fork, hold, open, print_number, syscall,
};

pub const ATTEMPTS: &[Attempt] = &[
    (c"forks", forks),
    (c"memory", memory),
    (c"shared_memory", shared_memory),
    (c"disk", disk),
    (c"files", files),
    (c"log", log),
    (c"descriptors", |_| until_refused(|| open(at(c"/dev/null"), READ_WRITE))),
    (c"terminals", |_| until_refused(|| open(at(c"/dev/ptmx"), READ_WRITE))),
    (c"watchers", |_| until_refused(|| syscall(nr::INOTIFY_INIT1, [0; 6]))),
    (c"timers", |_| {
        until_refused(|| {
            let mut timer = 0_i32;
            syscall(nr::TIMER_CREATE, [1, 0, &raw mut timer as usize, 0, 0, 0])
        })
    }),
    (c"one_watcher", |_| syscall(nr::INOTIFY_INIT1, [0; 6])),
    (c"one_terminal", |_| open(at(c"/dev/ptmx"), READ_WRITE)),
    (c"one_timer", |_| {
        let mut timer = 0_i32;
        syscall(nr::TIMER_CREATE, [1, 0, &raw mut timer as usize, 0, 0, 0])
    }),
    #[expect(clippy::empty_loop, reason = "uses CPU on purpose")]
    (c"spin", |_| loop {}),
    (c"spin_for", spin_for),
];
const PIECE: usize = 64 << 10;

/// Repeats until refused and prints the number of successes.
fn until_refused(take: fn() -> isize) -> isize {
    let mut taken = 0;
    while take() >= 0 {
        taken += 1;
    }
    print_number(taken);
    hold(c"full\n")
}

/// Forks until the limit is reached. All children continue trying.
fn forks(_: &Arguments) -> isize {
    let mut output = false;
    loop {
        if fork() < 0 && !output {
            output = true;
            syscall(nr::WRITE, [1, at(c"full\n"), 5, 0, 0, 0]);
        }
    }
}

fn memory(_: &Arguments) -> isize {
    loop {
        let piece = syscall(nr::MMAP, [0, PIECE, 3, 0x22, usize::MAX, 0]);
        if piece < 0 {
            return piece;
        }
        touch(piece as usize);
    }
}

/// System V segments outlive their processes.
fn shared_memory(_: &Arguments) -> isize {
    loop {
        let segment = syscall(nr::SHMGET, [0, PIECE, 0o1600, 0, 0, 0]);
        if segment < 0 {
            return segment;
        }
        let piece = syscall(nr::SHMAT, [segment as usize, 0, 0, 0, 0, 0]);
        if piece < 0 {
            return piece;
        }
        touch(piece as usize);
    }
}

fn touch(piece: usize) {
    for page in (0..PIECE).step_by(4096) {
        // SAFETY: inside a new mapping of PIECE bytes.
        unsafe { ((piece + page) as *mut u8).write_volatile(1) };
    }
}

/// `disk DIRECTORY`: writes one file until refused.
fn disk(words: &Arguments) -> isize {
    let dir = open(words.path(2), 0);
    let file = syscall(nr::OPENAT, [dir as usize, at(c"big"), CREATE | WRITE, 0o600, 0, 0]);
    if file < 0 {
        return file;
    }
    let text = [b'x'; 4096];
    let mut bytes = 0;
    loop {
        let written = syscall(nr::WRITE, [file as usize, text.as_ptr() as usize, text.len(), 0, 0, 0]);
        if written < 0 {
            print_number(bytes);
            return written;
        }
        bytes += written as usize;
    }
}

/// Creates empty files until refused.
fn files(_: &Arguments) -> isize {
    let mut name = *b"/f0000000\0";
    let mut number = 0_u32;
    loop {
        let (mut digit, mut rest) = (9, number);
        while digit > 2 {
            digit -= 1;
            name[digit] = b'0' + (rest % 10) as u8;
            rest /= 10;
        }
        let file = syscall(nr::OPENAT, [HERE, name.as_ptr() as usize, CREATE | WRITE, 0o600, 0, 0]);
        if file < 0 {
            print_number(number as usize);
            return file;
        }
        close(file);
        number += 1;
    }
}

/// `log KIB`: writes lines to stdout.
fn log(words: &Arguments) -> isize {
    let mut line = [b'x'; 1024];
    line[1023] = b'\n';
    for _ in 0..words.number(2) {
        syscall(nr::WRITE, [1, line.as_ptr() as usize, line.len(), 0, 0, 0]);
    }
    0
}

/// `spin_for THOUSANDS`: counts.
fn spin_for(words: &Arguments) -> isize {
    let mut count = 0_usize;
    while count < words.number(2) * 1000 {
        // SAFETY: a local variable. Volatile, because the compiler would remove the loop.
        count = unsafe { (&raw const count).read_volatile() } + 1;
    }
    0
}
