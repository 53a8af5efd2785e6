//! Which devices a container may use: rules for the v1 controller, a BPF program for v2.
//!
//! User namespaces already refuse mknod. This covers device nodes contained in images.

use std::fmt;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use crate::kernel::bpf::{
    AND, COPY, EXIT, JUMP_IF, JUMP_IF_NOT, LOAD_WORD, MOVE, SHIFT_RIGHT, bpf, instruction, load_program,
};

/// Access bits as in BPF_DEVCG_ACC_*. Creating a device node.
pub const MAKE: u32 = 1;
/// Opening it for reading.
pub const READ: u32 = 2;
/// Opening it for writing.
pub const WRITE: u32 = 4;
const ANY: u32 = MAKE | READ | WRITE;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeviceKind {
    Block = 1,
    Character = 2,
}

/// Allows or denies some kinds of access to some devices. The last matching rule decides. Access without a matching rule is allowed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeviceRule {
    pub allow: bool,
    /// `None` matches both kinds.
    pub kind: Option<DeviceKind>,
    /// `None` matches every number.
    pub major: Option<u32>,
    /// `None` matches every number.
    pub minor: Option<u32>,
    /// Combination of [`MAKE`], [`READ`] and [`WRITE`].
    pub access: u32,
}

impl DeviceRule {
    const fn of(allow: bool, kind: Option<DeviceKind>, major: Option<u32>, minor: Option<u32>, access: u32) -> Self {
        Self { allow, kind, major, minor, access }
    }

    /// Matches every access to every device.
    pub const fn all(allow: bool) -> Self {
        Self::of(allow, None, None, None, ANY)
    }

    /// Allows creating nodes with any number.
    pub const fn make(kind: DeviceKind) -> Self {
        Self::of(true, Some(kind), None, None, MAKE)
    }
}

const fn one(major: u32, minor: u32) -> DeviceRule {
    DeviceRule::of(true, Some(DeviceKind::Character), Some(major), Some(minor), ANY)
}

/// null, zero, full, random, urandom, tty, ptmx, pseudo terminals.
pub const ALLOWED: [DeviceRule; 8] = [
    one(1, 3),
    one(1, 5),
    one(1, 7),
    one(1, 8),
    one(1, 9),
    one(5, 0),
    one(5, 2),
    DeviceRule::of(true, Some(DeviceKind::Character), Some(136), None, ANY),
];

/// Formats the rule for `devices.allow` and `devices.deny` of the v1 controller.
impl fmt::Display for DeviceRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            None => return f.write_str("a"),
            Some(DeviceKind::Block) => 'b',
            Some(DeviceKind::Character) => 'c',
        };
        let number = |number: Option<u32>| number.map_or("*".to_owned(), |number| number.to_string());
        write!(f, "{kind} {}:{} ", number(self.major), number(self.minor))?;
        let letters = [(READ, "r"), (WRITE, "w"), (MAKE, "m")];
        letters.iter().filter(|(bit, _)| self.access & bit != 0).try_for_each(|(_, letter)| f.write_str(letter))
    }
}

// Registers.
const RESULT: u8 = 0;
const ARGUMENT: u8 = 1;
const KIND: u8 = 2;
const ACCESS: u8 = 3;
const MAJOR: u8 = 4;
const MINOR: u8 = 5;

/// Compiles the rules to eBPF. The program returns 1 to allow the access, else 0. Its argument points to `struct bpf_cgroup_dev_ctx`: type (low half) and
/// access (high half), major, minor, of 32 bits each.
fn program(rules: &[DeviceRule]) -> Vec<u64> {
    let mut code = vec![
        load(KIND, ARGUMENT, 0),
        copy(ACCESS, KIND),
        instruction(AND, KIND, 0, 0, 0xffff),
        instruction(SHIFT_RIGHT, ACCESS, 0, 0, 16),
        load(MAJOR, ARGUMENT, 4),
        load(MINOR, ARGUMENT, 8),
    ];
    // The kernel refuses unreachable code, so rules before the last one that matches everything are left out.
    let last = rules.iter().rposition(|rule| *rule == DeviceRule::all(rule.allow));
    rules[last.unwrap_or(0)..].iter().rev().for_each(|rule| code.extend(matching(rule)));
    if last.is_none() {
        code.extend(return_value(true));
    }
    code
}

/// Returns the rule's decision if it matches, else continues after this code.
fn matching(rule: &DeviceRule) -> Vec<u64> {
    let mut code = return_value(rule.allow).to_vec();
    // Puts a check in front. `skip` is the length of the code that it jumps over.
    let mut prepend = |check: &dyn Fn(i16) -> Vec<u64>| {
        let skip = code.len() as i16;
        code.splice(0..0, check(skip));
    };
    for (register, wanted) in [(MINOR, rule.minor), (MAJOR, rule.major), (KIND, rule.kind.map(|kind| kind as u32))] {
        if let Some(wanted) = wanted {
            prepend(&|skip| vec![instruction(JUMP_IF_NOT, register, 0, skip, wanted)]);
        }
    }
    // An allow rule matches if it covers all requested bits, a deny rule if it covers any.
    let (mask, skip_if) = if rule.allow { (ANY & !rule.access, JUMP_IF_NOT) } else { (rule.access, JUMP_IF) };
    if rule.access != ANY {
        prepend(&|skip| {
            vec![copy(RESULT, ACCESS), instruction(AND, RESULT, 0, 0, mask), instruction(skip_if, RESULT, 0, skip, 0)]
        });
    }
    code
}

fn load(to: u8, from: u8, offset: i16) -> u64 {
    instruction(LOAD_WORD, to, from, offset, 0)
}

fn copy(to: u8, from: u8) -> u64 {
    instruction(COPY, to, from, 0, 0)
}

fn return_value(allow: bool) -> [u64; 2] {
    [instruction(MOVE, RESULT, 0, 0, u32::from(allow)), instruction(EXIT, 0, 0, 0, 0)]
}

/// A loaded program, which can be attached to any number of cgroups.
#[derive(Debug)]
pub struct DeviceProgram(OwnedFd);

/// `union bpf_attr` for BPF_PROG_ATTACH.
#[repr(C)]
struct BpfAttachAttr {
    group: u32,
    program: u32,
    kind: u32,
    flags: u32,
}

const BPF_PROG_ATTACH: libc::c_int = 8;
const BPF_PROG_TYPE_CGROUP_DEVICE: u32 = 15;
const BPF_CGROUP_DEVICE: u32 = 6;

impl DeviceProgram {
    /// Loads a program that allows only [`ALLOWED`].
    pub fn load() -> io::Result<Self> {
        Self::load_rules(&[&[DeviceRule::all(false)], &ALLOWED[..]].concat())
    }

    pub fn load_rules(rules: &[DeviceRule]) -> io::Result<Self> {
        load_program(BPF_PROG_TYPE_CGROUP_DEVICE, 0, *b"bellows_devices\0", &program(rules)).map(Self)
    }

    /// Attaches the program to a cgroup, given by a descriptor of its directory, and replaces an attached one. It stays attached as long as the cgroup exists.
    pub fn attach(&self, group: BorrowedFd<'_>) -> io::Result<()> {
        let number = |fd: BorrowedFd<'_>| fd.as_raw_fd().cast_unsigned();
        let attach =
            BpfAttachAttr { group: number(group), program: number(self.0.as_fd()), kind: BPF_CGROUP_DEVICE, flags: 0 };
        bpf(BPF_PROG_ATTACH, &attach).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHARACTER: u32 = DeviceKind::Character as u32;
    const BLOCK: u32 = DeviceKind::Block as u32;

    /// Interprets the generated program.
    fn decide(rules: &[DeviceRule], kind: u32, access: u32, major: u32, minor: u32) -> u32 {
        let (code, context) = (program(rules), [access << 16 | kind, major, minor]);
        let (mut registers, mut at) = ([0_u32; 11], 0);
        loop {
            let [op, pair, o0, o1, v0, v1, v2, v3] = code[at].to_ne_bytes();
            let (to, from, offset, value) = (
                usize::from(pair & 15),
                usize::from(pair >> 4),
                i16::from_ne_bytes([o0, o1]),
                u32::from_ne_bytes([v0, v1, v2, v3]),
            );
            at += 1;
            match op {
                LOAD_WORD => registers[to] = context[offset as usize / 4],
                AND => registers[to] &= value,
                SHIFT_RIGHT => registers[to] >>= value,
                MOVE => registers[to] = value,
                COPY => registers[to] = registers[from],
                JUMP_IF_NOT if registers[to] != value => at += offset as usize,
                JUMP_IF if registers[to] == value => at += offset as usize,
                JUMP_IF_NOT | JUMP_IF => {}
                EXIT => return registers[0],
                other => panic!("no instruction {other:#x}"),
            }
        }
    }

    #[test]
    fn only_listed_devices_are_allowed() {
        let rules = [&[DeviceRule::all(false)], &ALLOWED[..]].concat();
        for (major, minor) in [(1, 3), (1, 5), (1, 7), (1, 8), (1, 9), (5, 0), (5, 2), (136, 0), (136, 77)] {
            for access in 1..8 {
                assert_eq!(decide(&rules, CHARACTER, access, major, minor), 1, "{major}:{minor}");
                assert_eq!(decide(&rules, BLOCK, access, major, minor), 0, "a block device {major}:{minor}");
            }
        }
        for (major, minor) in
            [(1, 1), (1, 2), (1, 4), (1, 11), (5, 1), (10, 229), (8, 0), (137, 3), (0, 0), (u32::MAX, 3)]
        {
            assert_eq!(decide(&rules, CHARACTER, 2, major, minor), 0, "{major}:{minor}");
        }
    }

    /// The same decision without a program.
    fn expected(rules: &[DeviceRule], kind: u32, access: u32, major: u32, minor: u32) -> u32 {
        let matches = |rule: &&DeviceRule| {
            let access_matches = if rule.allow { access & !rule.access == 0 } else { access & rule.access != 0 };
            let is = |wanted: Option<u32>, given| wanted.is_none_or(|wanted| wanted == given);
            access_matches
                && is(rule.kind.map(|kind| kind as u32), kind)
                && is(rule.major, major)
                && is(rule.minor, minor)
        };
        rules.iter().rev().find(matches).map_or(1, |rule| u32::from(rule.allow))
    }

    proptest::proptest! {
        #[test]
        fn the_last_matching_rule_decides(
            drawn in proptest::collection::vec(
                (proptest::bool::ANY, 0_u32..3, proptest::option::of(0_u32..3), proptest::option::of(0_u32..3), 1_u32..8), 0..6),
            (kind, access, major, minor) in (1_u32..3, 1_u32..8, 0_u32..3, 0_u32..3),
        ) {
            let kinds = [None, Some(DeviceKind::Block), Some(DeviceKind::Character)];
            let rules: Vec<DeviceRule> = drawn
                .into_iter()
                .map(|(allow, kind, major, minor, access)| DeviceRule::of(allow, kinds[kind as usize], major, minor, access))
                .collect();
            let wanted = expected(&rules, kind, access, major, minor);
            proptest::prop_assert_eq!(decide(&rules, kind, access, major, minor), wanted, "{:?}", rules);
        }
    }

    #[test]
    fn formats_rules_for_v1() {
        assert_eq!(ALLOWED[0].to_string(), "c 1:3 rwm");
        assert_eq!(ALLOWED[7].to_string(), "c 136:* rwm");
        assert_eq!(DeviceRule::make(DeviceKind::Block).to_string(), "b *:* m");
        assert_eq!(DeviceRule::all(false).to_string(), "a");
    }

    #[test]
    #[ignore = "needs root: `deploy/test` runs it"]
    fn the_kernel_accepts_the_program() {
        DeviceProgram::load().expect("the default rules are accepted");
        let no_writes = DeviceRule::of(false, None, Some(8), None, WRITE);
        let rules = [no_writes, DeviceRule::make(DeviceKind::Block), DeviceRule::all(true)];
        DeviceProgram::load_rules(&rules).expect("other rules are accepted");
    }
}
