//! Compares the kernel's rules with the listings in `expected/`.
//!
//! The chains for targets, transit and the segment size are left out. `targets.rs` and `hosts.rs` test their effect.

use super::*;

fn is_compared(chain: &str) -> bool {
    !["targets", "transit", "segment_size"].iter().any(|name| chain.starts_with(name))
}

/// Returns the sets and chains of a listing as the installed `nft` prints them, because its syntax differs between versions.
fn printed_again(listing: &str) -> Vec<String> {
    nft(&format!("flush ruleset\n{listing}"));
    let mut printed = blocks(&listed());
    nft("flush ruleset");
    printed.retain(|block| block.strip_prefix("chain ").is_none_or(is_compared));
    printed
}

#[test]
fn nft_lists_the_expected_rules() {
    own_network_with_nft();
    for (subnet, with_egress, expected) in [
        (SUBNET, &[][..], include_str!("expected/plain-20.nft")),
        ("10.78.4.0/22", &[], include_str!("expected/plain-22.nft")),
        ("10.78.8.0/24", &[], include_str!("expected/plain-24.nft")),
        ("10.78.9.32/27", &[], include_str!("expected/plain-27.nft")),
        (SUBNET, &[replica(33), replica(34)], include_str!("expected/egress.nft")),
    ] {
        let firewall = open(subnet);
        with_egress.iter().for_each(|address| firewall.set_egress(*address, true).expect("allowed"));
        let loaded = listed();
        firewall.remove().expect("removed");
        assert_eq!(printed_again(&loaded), printed_again(expected), "{subnet} {with_egress:?}");
    }
}
