//! Compares the kernel's rules with those that released versions loaded. `released/make.sh` recorded them.
//!
//! The chains for targets, transit and the segment size are left out. `targets.rs` and `hosts.rs` test their effect.

use std::collections::BTreeMap;

use super::*;

pub struct Recording {
    name: &'static str,
    subnet: &'static str,
    /// The output of `nft list`.
    pub listed: &'static str,
    /// The output of `nft --debug=netlink list`.
    expressions: &'static str,
    /// Gives replicas the egress that they had in `make.sh`.
    configure: fn(&Firewall),
}

macro_rules! recording {
    ($name:literal, $subnet:expr, $configure:expr) => {
        Recording {
            name: $name,
            subnet: $subnet,
            listed: include_str!(concat!("released/5684883/", $name, ".nft")),
            expressions: include_str!(concat!("released/5684883/", $name, ".netlink")),
            configure: $configure,
        }
    };
}

const PLAIN: Recording = recording!("plain-20", SUBNET, |_| ());
pub const EGRESS: Recording = recording!("egress", SUBNET, allow_all);
pub const TARGETS: Recording = recording!("targets", SUBNET, allow_targets);
const RECORDINGS: [Recording; 6] = [
    PLAIN,
    recording!("plain-22", "10.78.4.0/22", |_| ()),
    recording!("plain-24", "10.78.8.0/24", |_| ()),
    recording!("plain-27", "10.78.9.32/27", |_| ()),
    EGRESS,
    TARGETS,
];

fn allow_all(firewall: &Firewall) {
    firewall.set_egress(replica(33), true).expect("allowed");
    firewall.set_egress(replica(34), true).expect("allowed");
}

pub fn allow_targets(firewall: &Firewall) {
    set_forwarding(true);
    let ranges = [
        target([192, 0, 2, 7], 32, &[]),
        target([192, 0, 2, 0], 24, &[]),
        target([198, 51, 100, 64], 26, &[]),
        target([10, 0, 0, 0], 8, &[]),
        target([128, 0, 0, 0], 1, &[]),
        target([0, 0, 0, 0], 0, &[]),
    ];
    firewall.set_egress_targets(replica(33), &ranges).expect("allowed");
    let ports = [
        target([192, 0, 2, 7], 32, &[443]),
        target([172, 16, 0, 0], 12, &[443, 80, 81, 65535]),
        target([0, 0, 0, 0], 0, &[53, 53]),
    ];
    firewall.set_egress_targets(replica(34), &ports).expect("allowed");
    firewall.set_egress(replica(35), true).expect("allowed");
}

fn is_compared(chain: &str) -> bool {
    !["targets", "transit", "segment_size", "forwarding_was_off"].iter().any(|name| chain.starts_with(name))
}

fn compared_blocks() -> Vec<String> {
    blocks(&listed()).into_iter().filter(|block| block.strip_prefix("chain ").is_none_or(is_compared)).collect()
}

/// Returns the sets and chains of a listing as the installed `nft` prints them, because its syntax differs between versions.
fn printed_again(listing: &str) -> Vec<String> {
    nft(&format!("flush ruleset\n{listing}"));
    let printed = compared_blocks();
    nft("flush ruleset");
    printed
}

/// Calls `inspect` while the kernel has today's rules for the recorded configuration.
fn with_todays_rules(recording: &Recording, inspect: fn() -> String) -> String {
    set_forwarding(false);
    let firewall = open(recording.subnet);
    (recording.configure)(&firewall);
    let found = inspect();
    firewall.remove().expect("removed");
    found
}

fn kernel_expressions() -> String {
    run("nft", &["--debug=netlink", "list", "ruleset"], "")
}

/// Returns the expressions of each chain, rule by rule. The name of a set is followed by its sorted elements. Leaves out the numbers that the kernel
/// chooses for rules and unnamed sets.
fn expressions_by_chain(dump: &str) -> BTreeMap<&str, Vec<Vec<String>>> {
    let mut sets = BTreeMap::<_, Vec<_>>::new();
    let mut chains = BTreeMap::<_, Vec<Vec<String>>>::new();
    let mut current = "";
    for line in dump.lines().take_while(|line| !line.starts_with("table ")) {
        match line.split_whitespace().collect::<Vec<_>>().as_slice() {
            [] => {}
            ["inet", _, name, ..] => {
                current = name.trim_start_matches('@');
                if !name.starts_with('@') {
                    chains.entry(current).or_default().push(Vec::new());
                }
            }
            ["element", ..] => {
                let elements = sets.entry(current).or_default();
                elements.push(line.trim());
                elements.sort_unstable();
            }
            words => {
                let described = words.iter().map(|word| match sets.get(word) {
                    Some(elements) => format!("{} {elements:?}", word.trim_end_matches(char::is_numeric)),
                    None => (*word).to_owned(),
                });
                let rule = chains.get_mut(current).and_then(|rules| rules.last_mut());
                rule.expect("an expression is part of a rule").push(described.collect::<Vec<_>>().join(" "));
            }
        }
    }
    chains.retain(|name, _| is_compared(name));
    chains
}

#[test]
fn nft_lists_the_same_rules_as_for_the_release() {
    own_network_with_nft();
    for recording in &RECORDINGS {
        let today = printed_again(&with_todays_rules(recording, listed));
        assert_eq!(today, printed_again(recording.listed), "{}", recording.name);
    }
}

#[test]
fn the_kernel_has_the_same_expressions_as_with_the_release() {
    own_network_with_nft();
    nft(PLAIN.listed);
    if expressions_by_chain(&kernel_expressions()) != expressions_by_chain(PLAIN.expressions) {
        needs::ignore(
            "this nft encodes or prints expressions differently from version 1.0.6, which recorded those of the release",
        );
    }
    nft("flush ruleset");
    for recording in &RECORDINGS {
        let dump = with_todays_rules(recording, kernel_expressions);
        let released = expressions_by_chain(recording.expressions);
        assert!(released.len() >= 8, "{}: {released:#?}", recording.name);
        assert_eq!(expressions_by_chain(&dump), released, "{}", recording.name);
    }
}

/// Rules that `nft` loads from a listing have the encoding that the release uses after a restart.
#[test]
fn a_table_of_the_release_is_taken_over_unchanged() {
    own_network_with_nft();
    for recording in &RECORDINGS {
        nft(recording.listed);
        let before = compared_blocks();
        let firewall = open(recording.subnet);
        assert_eq!(compared_blocks(), before, "{}", recording.name);
        firewall.remove().expect("removed");
    }
}

#[test]
fn todays_table_is_taken_over_unchanged() {
    own_network_with_nft();
    allow_targets(&open(SUBNET));
    let before = listed();
    let _firewall = open(SUBNET);
    assert_eq!(listed(), before);
}

/// Release 5684883 takes the first set with elements for its egress set, and keeps each listed rule that begins with one source address.
#[test]
fn the_release_takes_nothing_over_from_todays_targets() {
    own_network_with_nft();
    let firewall = open(SUBNET);
    firewall.set_egress_targets(replica(1), &[target([192, 0, 2, 0], 24, &Vec::from_iter(1..50))]).expect("allowed");
    let listed = listed();
    let mut sources = listed.lines().filter_map(|line| line.trim().strip_prefix("ip saddr ")?.split(' ').next());
    assert!(sources.all(|source| source.parse::<Ipv4Addr>().is_err()) && !listed.contains("elements = {"), "{listed}");
}

#[test]
fn a_table_of_the_first_release_gets_todays_rules() {
    own_network_with_nft();
    for (first_release, today) in
        [(include_str!("released/1fe3d60/plain-20.nft"), PLAIN), (include_str!("released/1fe3d60/egress.nft"), EGRESS)]
    {
        let expected = printed_again(today.listed);
        nft(first_release);
        let firewall = open(SUBNET);
        assert_eq!(compared_blocks(), expected, "{}", today.name);
        firewall.remove().expect("removed");
    }
}
