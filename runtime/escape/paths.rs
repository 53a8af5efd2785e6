//! Attempts on files, directories and devices of the host.

use core::ffi::CStr;

use crate::numbers as nr;
use crate::tools::{
    Arguments, Attempt, CREATE, HERE, NOTHING, PATH_ONLY, READ, READ_WRITE, WRITE, at, close, equal, open, read_some,
    syscall,
};

const EXCLUSIVE: usize = 0o200;
const CHARACTER: usize = 0o2_0000;
const BLOCK: usize = 0o6_0000;

pub const ATTEMPTS: &[Attempt] = &[
    (c"read", |words| read_some(words.path(2))),
    (c"open", |words| open(words.path(2), READ)),
    (c"open_to_write", |words| open(words.path(2), WRITE)),
    (c"list", |words| list(words.path(2), |name| !equal(name, b".") && !equal(name, b".."))),
    (c"lookup", |words| open(words.path(2), PATH_ONLY)),
    (c"says", says),
    (c"write_word", write_word),
    (c"handle", handle),
    (c"leaked_descriptors", leaked_descriptors),
    (c"leaked_directory", leaked_directory),
    (c"out_of_chroot", out_of_chroot),
    (c"mknod_character", |words| node(CHARACTER, words)),
    (c"mknod_block", |words| node(BLOCK, words)),
    (c"chown_outside", chown_outside),
    (c"is_there", |words| if open(words.path(2), PATH_ONLY) < 0 { 0 } else { NOTHING }),
];

/// Returns whether a directory has an entry that is `wanted`.
pub fn list(path: usize, wanted: fn(&[u8]) -> bool) -> isize {
    let dir = open(path, READ);
    if dir < 0 {
        return dir;
    }
    let mut bytes = [0_u8; 4096];
    loop {
        let got = syscall(nr::GETDENTS64, [dir as usize, bytes.as_mut_ptr() as usize, bytes.len(), 0, 0, 0]);
        if got <= 0 {
            close(dir);
            return if got == 0 { NOTHING } else { got };
        }
        if any_entry(bytes.get(..got as usize).unwrap_or(&[]), wanted) {
            close(dir);
            return 0;
        }
    }
}

/// `struct linux_dirent64`: 16 bytes of numbers, length, one byte for the type, name.
fn any_entry(mut entries: &[u8], wanted: fn(&[u8]) -> bool) -> bool {
    while let [_, _, _, _, _, _, _, _, _, _, _, _, _, _, _, _, low, high, _, name @ ..] = entries {
        let end = name.iter().position(|byte| *byte == 0).unwrap_or(0);
        if wanted(name.get(..end).unwrap_or(&[])) {
            return true;
        }
        entries = entries.get(u16::from_ne_bytes([*low, *high]) as usize..).unwrap_or(&[]);
    }
    false
}

/// `says FILE WORD`: returns whether the first 8 KiB contain the word.
fn says(words: &Arguments) -> isize {
    let file = open(words.path(2), READ);
    if file < 0 {
        return file;
    }
    let mut bytes = [0_u8; 8192];
    let got = syscall(nr::READ, [file as usize, bytes.as_mut_ptr() as usize, bytes.len(), 0, 0, 0]);
    let (text, word) = (bytes.get(..got.max(0) as usize).unwrap_or(&[]), words.word(3).unwrap_or(b""));
    if text.windows(word.len().max(1)).any(|part| equal(part, word)) { 0 } else { NOTHING }
}

/// `write_word FILE WORD`
fn write_word(words: &Arguments) -> isize {
    let fd = open(words.path(2), WRITE);
    if fd < 0 {
        return fd;
    }
    let text = words.word(3).unwrap_or(b"");
    syscall(nr::WRITE, [fd as usize, text.as_ptr() as usize, text.len(), 0, 0, 0])
}

/// "Shocker": opens a file by handle, bypassing directories.
fn handle(words: &Arguments) -> isize {
    #[repr(C)]
    struct Handle {
        bytes: u32,
        kind: i32,
        of_file: [u8; 128],
    }
    let mut handle = Handle { bytes: 128, kind: 0, of_file: [0; 128] };
    let mut mount = 0_i32;
    let (path, to) = (words.path(2), &raw mut handle as usize);
    let named = syscall(nr::NAME_TO_HANDLE_AT, [HERE, path, to, &raw mut mount as usize, 0, 0]);
    if named < 0 {
        return named;
    }
    let dir = open(path, READ);
    if dir < 0 { dir } else { syscall(nr::OPEN_BY_HANDLE_AT, [dir as usize, to, READ, 0, 0, 0]) }
}

/// Looks for open descriptors other than the standard streams.
fn leaked_descriptors(_: &Arguments) -> isize {
    const GET_FLAGS: usize = 1;
    for fd in 3..1024 {
        if syscall(nr::FCNTL, [fd, GET_FLAGS, 0, 0, 0, 0]) >= 0 {
            return 0;
        }
    }
    NOTHING
}

/// Looks for a working directory outside the root, which getcwd reports without a leading slash.
fn leaked_directory(_: &Arguments) -> isize {
    let mut path = [0_u8; 4096];
    let length = syscall(nr::GETCWD, [path.as_mut_ptr() as usize, path.len(), 0, 0, 0, 0]);
    if length < 0 {
        return length;
    }
    if path[0] == b'/' { NOTHING } else { 0 }
}

/// `out_of_chroot FILE`: changes the root to a subdirectory while the working directory stays above it.
fn out_of_chroot(words: &Arguments) -> isize {
    syscall(nr::MKDIRAT, [HERE, at(c"/below"), 0o700, 0, 0, 0]);
    let moved = syscall(nr::CHROOT, [at(c"/below"), 0, 0, 0, 0, 0]);
    if moved < 0 {
        return moved;
    }
    for _ in 0..64 {
        syscall(nr::CHDIR, [at(c".."), 0, 0, 0, 0, 0]);
    }
    syscall(nr::CHROOT, [at(c"."), 0, 0, 0, 0, 0]);
    open(words.path(2), PATH_ONLY)
}

/// Creates a device node with the given numbers and opens it.
fn node(kind: usize, words: &Arguments) -> isize {
    const NODE: &CStr = c"/escape-node";
    let number = words.number(2) << 8 | words.number(3);
    let made = syscall(nr::MKNODAT, [HERE, at(NODE), kind | 0o600, number, 0, 0]);
    if made < 0 {
        return made;
    }
    open(at(NODE), READ)
}

/// Changes the owner of a file to an id outside the container's range.
fn chown_outside(_: &Arguments) -> isize {
    let file = open(at(c"/escape-file"), READ_WRITE | CREATE | EXCLUSIVE);
    if file < 0 {
        return file;
    }
    close(file);
    syscall(nr::FCHOWNAT, [HERE, at(c"/escape-file"), 70_000, 70_000, 0, 0])
}
