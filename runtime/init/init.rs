//! The init: process 1 of every container. It is executed after the program was started as process 2, and it
//! - reaps all processes, and exits when process 2 has ended, which ends the rest;
//! - forwards signals to the program, which with default handlers ends at once on SIGTERM;
//! - reads the program's output, adds a timestamp to each line, and writes it to two log files in rotation;
//! - writes the exit record after it has read the remaining output.
//!
//! An idle container has no program. Its init gets the argument `-N`, and exits on signal N.
//!
//! If the program has succeeded before, without output and without other processes, `launch/child.rs` writes the exit record instead and no init
//! is executed.
//!
//! No line and no exit code is lost when agent or launcher die. The init uses no library and no heap, and touches two pages of state.
//! Its descriptors, placed by the launcher: 3 and 4 the program's standard output and error (non-blocking), 5 and 6 the log files, 7 the
//! record. It opens 9 itself: the reading end of the busy mark, which the runtime duplicates to see whether a process holds the other end.
#![no_std]
#![no_main]

include!("bare.rs");

const OUTPUT: [usize; 2] = [3, 4];
const LOGS: [usize; 2] = [5, 6];
const RECORD: usize = 7;
/// `handle/containers.rs` has the same number.
const MARK: usize = 9;
/// Offsets in the record. `handle/record.rs` has the same layout.
const RECORD_END: usize = 32;
const RECORD_LOG: usize = 48;
const RECORD_LAYER_USAGE: usize = 160;
/// The runtime's signal for "kill all processes". A real-time signal, so that it does not replace one that programs use.
const KILL_ALL: i32 = 40;
/// Process id of the program in the container.
const PROGRAM: usize = 2;
const SIGKILL: i32 = 9;
const SIGCHLD: i32 = 17;
const NO_CHILD: isize = -10;
const LINE: usize = 4096;
/// Room for timestamp, stream and tag: 20 digits and ` stdout F `.
const PREFIX: usize = 40;
/// Length of a log file's header: `#`, its number, a space, the bytes of lines in earlier files, a newline. `handle/log.rs` has the same format.
const HEADER: usize = 43;
const DIGITS: usize = 20;
/// Limits of reads from one stream and of signals handled before everything else is checked again, so that endless output blocks nothing.
const READS: u32 = 1;
const SIGNALS: u32 = 64;
/// Reads after the program's end. More than a full pipe needs (1 MiB, usually 64 KiB): output beyond that comes from another process.
const LAST_READS: u32 = 300;
/// An unfinished line is written in parts after this time.
const PATIENCE_NS: usize = 200_000_000;

struct Line {
    bytes: [u8; LINE],
    used: usize,
}

struct State {
    lines: [Line; 2],
    chunk: [u8; 8192],
    text: [u8; PREFIX + LINE + 1],
    half_bytes: usize,
    /// Bytes in the current log file, including its header.
    written: usize,
    /// Bytes of lines in earlier files.
    start: u64,
    /// Rotations and lost bytes, as stored in the record.
    log: [u64; 2],
    status: Option<i32>,
    /// Set in an idle container.
    stop_signal: Option<i32>,
}

const EMPTY: Line = Line { bytes: [0; LINE], used: 0 };
static mut STATE: State = State {
    lines: [EMPTY; 2],
    chunk: [0; 8192],
    text: [0; PREFIX + LINE + 1],
    half_bytes: 0,
    written: 0,
    start: 0,
    log: [0; 2],
    status: None,
    stop_signal: None,
};

#[unsafe(no_mangle)]
unsafe extern "C" fn entry(stack: *const usize) -> ! {
    // SAFETY: called once by _start on the only thread. Nothing else accesses STATE.
    #[expect(static_mut_refs, reason = "this is the only reference")]
    let state = unsafe { &mut STATE };
    const PR_SET_DUMPABLE: usize = 4;
    call(nr::PRCTL, PR_SET_DUMPABLE, 0, 0);
    for fd in 0..3 {
        call(nr::CLOSE, fd, 0, 0);
    }
    hold_mark();
    // SAFETY: `stack` is what the kernel passed to _start.
    state.half_bytes = decimal(unsafe { argument(stack, 1) }.unwrap_or(b"65536"));
    // SAFETY: as above.
    match unsafe { argument(stack, 2) } {
        Some([b'-', signal @ ..]) => state.stop_signal = Some(decimal(signal) as i32),
        // The program has ended before the init was executed, and the launcher's child has reaped it.
        Some(status) => state.status = Some(decimal(status) as i32),
        None => {}
    }
    let all: u64 = !0;
    // SAFETY: the mask is 8 bytes on this stack.
    let signals = unsafe { syscall(nr::SIGNALFD4, [usize::MAX, &raw const all as usize, 8, 0o4000, 0, 0]) };
    if signals < 0 {
        exit(251);
    }
    run(state, signals as usize)
}

/// Opens the busy mark. The program may have replaced the file, which would only falsify its own status.
fn hold_mark() {
    const AT_FDCWD: usize = -100_isize as usize;
    const READ_ONLY_NONBLOCK_NOCTTY_CLOEXEC: usize = 0o2_004_400;
    let path = c"/dev/bellows/busy".as_ptr() as usize;
    // SAFETY: the path is a C string.
    let fd = unsafe { syscall(nr::OPENAT, [AT_FDCWD, path, READ_ONLY_NONBLOCK_NOCTTY_CLOEXEC, 0, 0, 0]) };
    if fd >= 0 {
        call(nr::DUP3, fd as usize, MARK, 0o2_000_000);
        call(nr::CLOSE, fd as usize, 0, 0);
    }
}

fn run(state: &mut State, signals: usize) -> ! {
    loop {
        let others = reap(state);
        if let Some(status) = state.status {
            finish(state, status, others);
        }
        wait(state, signals);
        forward(state, signals);
        for stream in 0..2 {
            drain(state, stream, READS);
        }
    }
}

/// Reaps ended processes and returns whether children are left.
fn reap(state: &mut State) -> bool {
    let has_program = state.stop_signal.is_none();
    loop {
        let mut status = 0_i32;
        // SAFETY: the kernel writes to a local variable.
        let pid = unsafe { syscall(nr::WAIT4, [usize::MAX, &raw mut status as usize, 1, 0, 0, 0]) };
        if has_program && pid == PROGRAM as isize {
            state.status = Some(status);
        }
        if has_program && pid == NO_CHILD && state.status.is_none() {
            // The program never existed or was reaped elsewhere: there is nothing to record and nothing to wait for.
            exit(252);
        }
        if pid <= 0 {
            return pid != NO_CHILD;
        }
    }
}

/// Kills the remaining processes, saves their output, writes the exit record and exits. `others` tells whether there are any: a signal to all
/// makes the kernel scan every process of the machine. Processes that entered from outside are not children of the init; they write
/// elsewhere and end with it.
fn finish(state: &mut State, status: i32, others: bool) -> ! {
    if status != 0 {
        record_layer_usage();
    }
    if others {
        call(nr::KILL, usize::MAX, 9, 0);
    }
    for stream in 0..2 {
        drain(state, stream, LAST_READS);
        emit(state, stream, b'F');
    }
    let mut end = [0_u8; 16];
    end[..4].copy_from_slice(&1_u32.to_ne_bytes());
    end[4..8].copy_from_slice(&status.to_ne_bytes());
    end[8..].copy_from_slice(&now_ms().to_ne_bytes());
    record(&end, RECORD_END);
    exit(0)
}

/// Saves how full the writable layer is, which may explain a failure. The layer disappears with this process.
fn record_layer_usage() {
    // `struct statfs`. The record takes the six words from `f_bsize` to `f_ffree`.
    let mut found = [0_u64; 15];
    if call(nr::STATFS, c"/".as_ptr() as usize, &raw mut found as usize, 0) == 0 {
        // SAFETY: the words outlive the call.
        unsafe { syscall(nr::PWRITE64, [RECORD, found[1..].as_ptr() as usize, 48, RECORD_LAYER_USAGE, 0, 0]) };
    }
}

#[repr(C)]
struct Poll {
    fd: i32,
    wanted: i16,
    seen: i16,
}

fn wait(state: &mut State, signals: usize) {
    let mut polls = [
        Poll { fd: signals as i32, wanted: 1, seen: 0 },
        Poll { fd: OUTPUT[0] as i32, wanted: 1, seen: 0 },
        Poll { fd: OUTPUT[1] as i32, wanted: 1, seen: 0 },
    ];
    let timeout = [0_usize, PATIENCE_NS];
    let unfinished = state.lines[0].used + state.lines[1].used > 0;
    let time = if unfinished { &raw const timeout as usize } else { 0 };
    // SAFETY: polls and patience are local variables.
    let ready = unsafe { syscall(nr::PPOLL, [&raw mut polls as usize, 3, time, 0, 8, 0]) };
    if ready == 0 {
        emit(state, 0, b'P');
        emit(state, 1, b'P');
    }
}

fn forward(state: &mut State, signals: usize) {
    let mut info = [0_u32; 32];
    let mut left = SIGNALS;
    while left > 0 && call(nr::READ, signals, &raw mut info as usize, 128) == 128 {
        left -= 1;
        match info[0] as i32 {
            SIGCHLD => {}
            KILL_ALL if state.stop_signal.is_some() => state.status = Some(SIGKILL),
            signal if state.stop_signal == Some(signal) => state.status = Some(0),
            _ if state.stop_signal.is_some() => {}
            KILL_ALL => {
                call(nr::KILL, usize::MAX, 9, 0);
            }
            signal => signal_program(signal as usize),
        }
    }
}

/// Sends a signal to the program alone, which decides how its own children end.
fn signal_program(signal: usize) {
    call(nr::KILL, PROGRAM, signal, 0);
}

fn drain(state: &mut State, stream: usize, reads: u32) {
    let mut left = reads;
    while left > 0 {
        left -= 1;
        let n = call(nr::READ, OUTPUT[stream], &raw mut state.chunk as usize, 8192);
        if n <= 0 {
            return;
        }
        let mut at = 0;
        while at < n as usize && at < 8192 {
            take(state, stream, state.chunk[at]);
            at += 1;
        }
    }
}

fn take(state: &mut State, stream: usize, byte: u8) {
    let line = &mut state.lines[stream];
    if byte == b'\n' {
        let empty = line.used == 0;
        if empty {
            write_line(state, stream, b'F');
        } else {
            emit(state, stream, b'F');
        }
        return;
    }
    let used = line.used.min(LINE - 1);
    line.bytes[used] = byte;
    line.used = used + 1;
    if line.used == LINE {
        emit(state, stream, b'P');
    }
}

fn emit(state: &mut State, stream: usize, tag: u8) {
    if state.lines[stream].used > 0 {
        write_line(state, stream, tag);
        state.lines[stream].used = 0;
    }
}

fn write_line(state: &mut State, stream: usize, tag: u8) {
    let mut at = stamp(&mut state.text, now_ms());
    let name = if stream == 0 { *b" stdout   " } else { *b" stderr   " };
    for (i, byte) in name.iter().enumerate() {
        state.text[at + i] = if i == 8 { tag } else { *byte };
    }
    at += name.len();
    let used = state.lines[stream].used.min(LINE);
    state.text[at..at + used].copy_from_slice(&state.lines[stream].bytes[..used]);
    state.text[at + used] = b'\n';
    write_log(state, at + used + 1);
}

fn write_log(state: &mut State, length: usize) {
    if state.written > 0 && state.written + length > state.half_bytes {
        state.log[0] += 1;
        state.start += (state.written - HEADER) as u64;
        state.written = 0;
        call(nr::FTRUNCATE, LOGS[(state.log[0] % 2) as usize], 0, 0);
        save_log(state);
    }
    let fd = LOGS[(state.log[0] % 2) as usize];
    if state.written == 0 {
        let header = header(state.log[0], state.start);
        append(state, fd, &raw const header as usize, HEADER);
    }
    // If the header could not be written, the line is lost too.
    if state.written == 0 || !append(state, fd, &raw const state.text as usize, length) {
        state.log[1] += length as u64;
        save_log(state);
    }
}

/// Writes everything or nothing: a partial line on a full disk is removed.
fn append(state: &mut State, fd: usize, from: usize, length: usize) -> bool {
    let n = call(nr::WRITE, fd, from, length);
    let whole = n == length as isize;
    if whole {
        state.written += length;
    } else if n > 0 {
        call(nr::FTRUNCATE, fd, state.written, 0);
    }
    whole
}

fn header(number: u64, start: u64) -> [u8; HEADER] {
    let mut bytes = [b' '; HEADER];
    bytes[0] = b'#';
    bytes[HEADER - 1] = b'\n';
    let numbers = [number, start];
    let mut which = 0;
    while which < 2 {
        let (mut value, mut at) = (numbers[which], (which + 1) * (DIGITS + 1));
        let mut left = DIGITS;
        while left > 0 {
            at -= 1;
            left -= 1;
            bytes[at.min(HEADER - 1)] = b'0' + (value % 10) as u8;
            value /= 10;
        }
        which += 1;
    }
    bytes
}

fn save_log(state: &State) {
    let mut bytes = [0_u8; 16];
    bytes[..8].copy_from_slice(&state.log[0].to_ne_bytes());
    bytes[8..].copy_from_slice(&state.log[1].to_ne_bytes());
    record(&bytes, RECORD_LOG);
}

fn record(bytes: &[u8; 16], offset: usize) {
    // SAFETY: the bytes outlive the call.
    unsafe { syscall(nr::PWRITE64, [RECORD, bytes.as_ptr() as usize, bytes.len(), offset, 0, 0]) };
}

fn stamp(to: &mut [u8], mut value: u64) -> usize {
    let mut digits = [0_u8; 20];
    let mut first = 20;
    while first > 0 {
        first -= 1;
        digits[first] = b'0' + (value % 10) as u8;
        value /= 10;
        if value == 0 {
            break;
        }
    }
    to[..20 - first].copy_from_slice(&digits[first..]);
    20 - first
}

fn now_ms() -> u64 {
    let mut time = [0_u64; 2];
    call(nr::CLOCK_GETTIME, 0, &raw mut time as usize, 0);
    time[0] * 1000 + time[1] / 1_000_000
}
