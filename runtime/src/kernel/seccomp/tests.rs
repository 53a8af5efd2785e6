//! The compiled filter against an interpreter, the profile and another compiler.

use super::compile::{ERRNO, KILL};
use super::*;

/// Interprets classic BPF, independently of the compiler.
fn run(program: &[Instruction], arch: u32, nr: u32, first: u32) -> u32 {
    let (mut at, mut accumulator) = (0_usize, 0_u32);
    loop {
        let i = program[at];
        at += 1;
        let branch = |yes: bool| usize::from(if yes { i.if_true } else { i.if_false });
        match i.code {
            0x20 => {
                accumulator = match i.value {
                    0 => nr,
                    4 => arch,
                    16 => first,
                    20 => 0,
                    offset => panic!("loads offset {offset}"),
                }
            }
            0x54 => accumulator &= i.value,
            0x25 => at += branch(accumulator > i.value),
            0x05 => at += i.value as usize,
            0x15 => at += branch(accumulator == i.value),
            0x35 => at += branch(accumulator >= i.value),
            0x45 => at += branch(accumulator & i.value != 0),
            0x06 => return i.value,
            code => panic!("unknown instruction {code:#x}"),
        }
    }
}

fn expected(nr: u32, first: u32) -> u32 {
    let refuse = |errno: i32| 0x0005_0000 | errno as u32;
    let yes = |b: bool| if b { 0x7fff_0000 } else { refuse(libc::EPERM) };
    let number = libc::c_long::from(nr);
    match number {
        libc::SYS_clone => yes(first & 0x7e02_0080 == 0),
        libc::SYS_clone3 => refuse(libc::ENOSYS),
        libc::SYS_socket => yes(first != 38 && first != 40),
        libc::SYS_personality => yes([0, 8, 0x20000, 0x20008, 0xffff_ffff].contains(&first)),
        _ if allowed().any(|(_, known)| known == nr) => yes(true),
        468..0x4000_0000 => refuse(libc::ENOSYS),
        _ => refuse(libc::EPERM),
    }
}

#[test]
fn every_number_follows_the_profile() {
    let program = filter(&[], &[]);
    let firsts = [0, 1, 2, 8, 16, 40, 41, 0x11, 0x80, 0x1_0000, 0x2_0000, 0x1000_0000, 0x2_0008, 0xffff_ffff];
    for nr in (0..2048).chain([0x3fff_ffff, 0x4000_0000, 0x4000_003b, 0xffff_ffff]) {
        for first in firsts {
            assert_eq!(run(&program, NATIVE_ARCH, nr, first), expected(nr, first), "call {nr} with {first:#x}");
        }
    }
}

#[test]
fn denying_calls_changes_nothing_else() {
    let every_second: Vec<u32> = allowed().map(|(_, nr)| nr).step_by(2).collect();
    for denied in [vec![libc::SYS_ptrace as u32, libc::SYS_socket as u32], every_second] {
        let (program, default) = (filter(&denied, &[]), filter(&[], &[]));
        for nr in 0..600 {
            let expected =
                if denied.contains(&nr) { ERRNO | libc::EPERM as u32 } else { run(&default, NATIVE_ARCH, nr, 0) };
            assert_eq!(run(&program, NATIVE_ARCH, nr, 0), expected, "call {nr}");
        }
        assert_eq!(run(&program, 0x4000_0003, 0, 0), KILL);
    }
}

/// Compiles the same rules with the seccompiler crate.
fn by_seccompiler() -> Vec<Instruction> {
    use seccompiler::{
        BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
    };
    let when =
        |how, value: u32| SeccompCondition::new(0, SeccompCmpArgLen::Dword, how, value.into()).expect("a condition");
    let rule = |conditions| SeccompRule::new(conditions).expect("a rule");
    let of = |syscall_rule: SyscallRule| match syscall_rule {
        SyscallRule::Allow | SyscallRule::Refuse(_) => Vec::new(),
        SyscallRule::WithoutBits(bits) => vec![rule(vec![when(SeccompCmpOp::MaskedEq(bits.into()), 0)])],
        SyscallRule::NoneOf(values) => vec![rule(values.iter().map(|v| when(SeccompCmpOp::Ne, *v)).collect())],
        SyscallRule::OneOf(values) => values.iter().map(|v| rule(vec![when(SeccompCmpOp::Eq, *v)])).collect(),
    };
    let rules = default_rules().into_iter().filter(|(_, rule)| !matches!(rule, SyscallRule::Refuse(_)));
    let rules = rules.map(|(nr, rule)| (i64::from(nr), of(rule))).collect();
    let refuse = SeccompAction::Errno(libc::EPERM as u32);
    let arch = std::env::consts::ARCH.try_into().expect("an architecture it knows");
    let filter = SeccompFilter::new(rules, refuse, SeccompAction::Allow, arch).expect("a filter");
    let program: BpfProgram = filter.try_into().expect("a program");
    let same = |i: seccompiler::sock_filter| Instruction { code: i.code, if_true: i.jt, if_false: i.jf, value: i.k };
    program.into_iter().map(same).collect()
}

#[test]
fn seccompiler_agrees() {
    let (ours, theirs) = (filter(&[], &[]), by_seccompiler());
    let firsts = [0, 1, 2, 8, 16, 37, 38, 39, 40, 41, 0x11, 0x80, 0x1000_0000, 0x2_0000, 0x2_0008, 0xffff_ffff];
    for nr in (0..UNKNOWN_FROM).filter(|nr| *nr != libc::SYS_clone3 as u32) {
        for first in firsts {
            let (own, other) = (run(&ours, NATIVE_ARCH, nr, first), run(&theirs, NATIVE_ARCH, nr, first));
            assert_eq!(own, other, "call {nr} with {first:#x}");
        }
    }
    assert_eq!(run(&theirs, 0x4000_0003, 0, 0), run(&ours, 0x4000_0003, 0, 0));
    assert!(theirs.len() > 3 * ours.len(), "{} and {} instructions", theirs.len(), ours.len());
}

/// The digest is of the sorted names, one a line, that default.json (moby/profiles cd3bed8, June 2026) allows on amd64 with the default capabilities
/// and that exist on x86-64, with clone, socket and personality. After an update of the profile, change it and the differences listed in `mod.rs`.
#[cfg(target_arch = "x86_64")]
#[test]
fn names_match_dockers_profile() {
    use sha2::{Digest, Sha256};
    let mut names: Vec<&str> = allowed().map(|(name, _)| name).collect();
    names.sort_unstable();
    names.dedup();
    let digest: String = Sha256::digest(names.join("\n")).iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(
        (names.len(), digest.as_str()),
        (309, "d2a4be43e97c32bf8bd1613eaa99d6a59807cecb75a141d8db5658b96a1c5885")
    );
}

#[test]
fn both_architectures_allow_the_same_calls() {
    let [x86_64, aarch64] = [SyscallTable::x86_64(), SyscallTable::aarch64()];
    for name in [syscalls::COMMON, syscalls::CONDITIONAL].into_iter().flat_map(str::split_whitespace) {
        assert!(x86_64.number(name).is_some() && aarch64.number(name).is_some(), "{name}");
    }
    for name in syscalls::X86_64_ONLY.split_whitespace() {
        assert!(x86_64.number(name).is_some() && aarch64.number(name).is_none(), "{name}");
    }
    for name in syscalls::GRANTABLE.iter().chain(&syscalls::REQUIRED) {
        assert!(x86_64.number(name).is_some() && aarch64.number(name).is_some(), "{name}");
    }
    // From 424 on, all architectures share their numbers.
    let newer = |table| allowed_in(table).into_iter().filter(|(_, nr)| *nr >= 424).collect::<Vec<_>>();
    assert_eq!(newer(&x86_64), newer(&aarch64));
    assert!(newer(&aarch64).contains(&("fchmodat2", 452)));
}

#[test]
fn names_have_no_prefix() {
    assert!(allowed().any(|call| call == ("ptrace", libc::SYS_ptrace as u32)));
    assert!(allowed().all(|(name, _)| name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_')));
}

#[test]
fn other_architectures_are_killed() {
    assert_eq!(run(&filter(&[], &[]), 0x4000_0003, 0, 0), KILL);
}

#[test]
fn calls_used_for_escapes_are_refused() {
    let program = filter(&[], &[]);
    for nr in [
        libc::SYS_mount,
        libc::SYS_bpf,
        libc::SYS_keyctl,
        libc::SYS_unshare,
        libc::SYS_setns,
        libc::SYS_kexec_load,
        libc::SYS_init_module,
        libc::SYS_open_by_handle_at,
        libc::SYS_userfaultfd,
        libc::SYS_perf_event_open,
        libc::SYS_io_uring_setup,
        libc::SYS_pivot_root,
        libc::SYS_move_mount,
        libc::SYS_reboot,
        libc::SYS_swapon,
        libc::SYS_settimeofday,
    ] {
        assert_eq!(run(&program, NATIVE_ARCH, nr as u32, 0), ERRNO | libc::EPERM as u32, "call {nr}");
    }
}

#[test]
fn the_program_is_short() {
    assert!(filter(&[], &[]).len() < 80, "{} instructions", filter(&[], &[]).len());
}
