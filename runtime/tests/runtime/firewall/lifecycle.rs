//! Loading, restoring and removing the table, beside other agents and other firewalls.

use bellows_runtime::chains_that_block_egress;
use bellows_runtime::net_for_tests::NetError;
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

use super::*;
use crate::support::wait_until;

#[test]
fn what_other_programs_change_is_restored() {
    own_network_with_nft();
    let firewall = open(SUBNET);
    firewall.set_egress(replica(4), true).expect("allowed");
    firewall.set_egress_targets(replica(5), &[target([192, 0, 2, 0], 24, &[80, 443])]).expect("allowed");
    let before = listed();
    assert!(before.contains("chain forward") && before.contains("10.77.16.4"), "{before}");
    let shared = before.split_whitespace().find(|word| word.starts_with("targets_")).expect("a shared chain");
    for change in [
        "flush ruleset",
        "flush chain TABLE forward",
        "insert rule TABLE outwards accept",
        &format!("flush chain TABLE {shared}"),
        "add chain TABLE forward { policy drop; }",
        "flush set TABLE egress",
        "add element TABLE egress { 10.77.16.9 }",
        "add element TABLE egress { * }",
        "add table TABLE { flags dormant; }",
        "add chain TABLE foreign { type filter hook forward priority -5; policy drop; }",
        "flush chain TABLE input; delete chain TABLE input; add chain TABLE input { type filter hook input priority 9; }",
        "flush chain TABLE outwards; delete set TABLE egress; add set TABLE egress { type ipv6_addr; }",
    ] {
        nft(&change.replace("TABLE", "inet bellows_10_77_16_0_20"));
        wait_until(change, || blocks(&listed()) == blocks(&before));
    }
    // The last repair has created the table again, so these rules get the same handles.
    nft(&format!("flush ruleset\n{}", listed().replace("hook forward", "hook output")));
    wait_until("another hook", || blocks(&listed()) == blocks(&before));
    firewall.remove().expect("removed");
    assert_eq!(listed(), "");
}

#[test]
fn a_change_during_launches_is_restored() {
    own_network_with_nft();
    let firewall = open(SUBNET);
    let targets = [target([192, 0, 2, 0], 24, &[80])];
    firewall.set_egress_targets(replica(1), &targets).expect("allowed");
    let before = listed();
    for _ in 0..10 {
        std::thread::scope(|scope| {
            let other_program = scope.spawn(|| nft("flush table inet bellows_10_77_16_0_20"));
            while !other_program.is_finished() {
                firewall.set_egress_targets(replica(2), &targets).expect("allowed");
                firewall.set_egress_targets(replica(2), &[]).expect("forbidden");
            }
        });
        wait_until("the rules are back", || listed() == before);
    }
}

#[test]
fn an_egress_set_for_all_addresses_is_not_taken_over() {
    own_network_with_nft();
    open(SUBNET).set_egress(replica(1), true).expect("allowed");
    let before = listed();
    nft("add element inet bellows_10_77_16_0_20 egress { * }");
    let firewall = open(SUBNET);
    firewall.set_egress_of_all(&[replica(1)], true, &[]).expect("allowed");
    assert_eq!(listed(), before);
}

#[test]
fn a_dormant_table_without_its_chains_is_taken_over() {
    own_network_with_nft();
    nft("add table inet bellows_10_77_16_0_20 { flags dormant; }");
    let _firewall = open(SUBNET);
    assert!(listed().contains("chain forward") && !listed().contains("dormant"), "{}", listed());
}

#[test]
fn a_second_process_cannot_use_the_same_addresses() {
    own_network_with_nft();
    let firewall = open(SUBNET);
    let before = listed();
    let error = Firewall::open(SUBNET.parse().expect("a subnet")).expect_err("in use");
    assert!(matches!(error, NetError::RangeInUse { .. }), "{error}");
    let message = error.to_string();
    assert!(message.contains(SUBNET) && message.contains(&std::process::id().to_string()), "{message}");
    assert_eq!(listed(), before);
    drop(firewall);
    open(SUBNET).remove().expect("removed");
}

#[test]
fn rules_and_egress_outlive_the_process() {
    own_network_with_nft();
    let first = open(SUBNET);
    first.set_egress(replica(4), true).expect("allowed");
    drop(first);
    assert!(listed().contains("10.77.16.4"));
    let second = open(SUBNET);
    assert!(listed().contains("10.77.16.4"));
    second.set_egress(replica(4), false).expect("forbidden");
    assert!(!listed().contains("10.77.16.4"), "the later process knows that the address had egress");
    second.remove().expect("removed");
    assert!(!forwards("default"), "turned off by the later process");
}

/// The addresses need several messages, and the rules are larger than a socket's buffer.
#[test]
fn a_large_table_is_taken_over() {
    own_network_with_nft();
    let first = open(SUBNET);
    let targets: Vec<_> = (0..400).map(|port| target([192, 0, 2, 0], 24, &[1000 + port, 2000 + port])).collect();
    first.set_egress_targets(replica(1), &targets).expect("allowed");
    drop(first);
    let addresses: Vec<_> =
        (0..4095).map(|number| Ipv4Addr::from(u32::from(replica(1)) + number).to_string()).collect();
    // Few enough for the buffer that `nft` gets in a user namespace.
    for some in addresses.chunks(1000) {
        nft(&format!("add element inet bellows_10_77_16_0_20 egress {{ {} }}", some.join(", ")));
    }
    let before = listed();
    assert_eq!(before.matches("th dport").count(), 2 * targets.len());
    let _second = open(SUBNET);
    assert!(listed() == before, "the table has changed");
}

#[test]
fn a_table_with_other_definitions_is_replaced() {
    own_network_with_nft();
    drop(open(SUBNET));
    let expected = listed();
    nft("flush ruleset; table inet bellows_10_77_16_0_20 { chain input { type filter hook output priority 0; tcp dport 1 drop; }
}");
    let _firewall = open(SUBNET);
    assert_eq!(listed(), expected);
}

/// A restore loads all rules again, which gives them new handles.
#[test]
fn changes_of_other_tables_cause_no_restore() {
    own_network_with_nft();
    let others = ["10.77.1.0/24", "10.77.2.0/24"].map(open);
    let firewall = open(SUBNET);
    let churn = |firewall: &Firewall, address| {
        for port in 1..60 {
            firewall.set_egress_targets(address, &[target([192, 0, 2, 0], 24, &[port])]).expect("allowed");
        }
    };
    firewall.set_egress_targets(replica(1), &[target([198, 51, 100, 0], 24, &[80])]).expect("allowed");
    let handle = || {
        let listed = run("nft", &["--handle", "list", "ruleset"], "");
        listed.lines().find(|line| line.contains("198.51.100.0")).expect("the rule").to_owned()
    };
    let before = handle();
    std::thread::scope(|scope| {
        scope.spawn(|| churn(&others[0], Ipv4Addr::new(10, 77, 1, 1)));
        scope.spawn(|| churn(&others[1], Ipv4Addr::new(10, 77, 2, 1)));
        churn(&firewall, replica(2));
    });
    assert_eq!(handle(), before);
}

#[test]
fn a_missing_capability_is_named() {
    isolation::own_network();
    let mut own = capabilities(None).expect("this thread's capabilities");
    own.effective.remove(CapabilitySet::NET_ADMIN);
    set_capabilities(None, own).expect("a thread may drop capabilities");
    let message = Firewall::open(SUBNET.parse().expect("a subnet")).expect_err("not permitted").to_string();
    assert!(message.contains("CAP_NET_ADMIN: run as root"), "{message}");
}

#[test]
fn the_last_agent_with_egress_turns_forwarding_off() {
    isolation::own_network();
    set_forwarding(false);
    let firewalls = [SUBNET, "10.77.5.0/24"].map(open);
    assert!(!forwards("default"));
    firewalls[0].set_egress(replica(1), true).expect("allowed");
    firewalls[1].set_egress(Ipv4Addr::new(10, 77, 5, 1), true).expect("allowed");
    firewalls[0].remove().expect("removed");
    assert!(forwards("default"), "the other agent needs it");
    firewalls[1].remove().expect("removed");
    assert!(!forwards("default"));
}

#[test]
fn chains_that_drop_egress_come_with_a_rule() {
    own_network_with_nft();
    let current_advice = || chains_that_block_egress().expect("chains").first().map(|chain| chain.egress_advice());
    let advice = |rules: &str| {
        nft(&format!("flush ruleset\n{rules}"));
        current_advice()
    };
    let forward = |more: &str, rule: &str| {
        advice(&format!(
            "table ip filter {{ {more}\n chain FORWARD {{ type filter hook forward priority 0; policy drop; {rule} }}\n}}"
        ))
    };
    let docker = forward("chain DOCKER-USER {}", "").expect("blocked");
    assert!(docker.contains("iptables -I DOCKER-USER -i bw+ -j ACCEPT"), "{docker}");
    let ufw = forward("chain ufw-before-forward {}", "").expect("blocked");
    assert!(ufw.contains("/etc/ufw/before.rules"), "{ufw}");
    assert!(forward("", "").expect("blocked").contains("iptables -I FORWARD"));
    assert_eq!(forward("", "iifname \"bw*\" accept;"), None, "already allowed");
    assert!(forward("", "iifname != \"bw*\" accept;").is_some());
    let own = advice("table inet own { chain fw { type filter hook forward priority 0; policy drop; }\n}");
    nft(own.expect("blocked").split('`').nth(1).expect("a command").strip_prefix("nft ").expect("for nft"));
    assert_eq!(current_advice(), None, "the offered rule allows it");
    assert_eq!(advice("table inet open { chain fw { type filter hook forward priority 0; policy accept; }\n}"), None);
    let ending = |rule: &str| {
        advice(&format!("table inet own {{ chain fw {{ type filter hook forward priority 0; {rule}; }}\n}}"))
    };
    for (rule, blocks) in
        [("reject", true), ("counter log drop", true), ("tcp dport 25 reject", false), ("accept", false)]
    {
        assert_eq!(ending(rule).is_some(), blocks, "{rule}");
    }
    assert_eq!(advice("table ip6 six { chain fw { type filter hook forward priority 0; policy drop; }\n}"), None);
}

#[test]
fn chains_that_drop_by_default_are_listed() {
    own_network_with_nft();
    let _firewall = open(SUBNET);
    nft("table ip host { chain in { type filter hook input priority 0; policy drop; }\n chain plain {}\n}");
    let found = bellows_runtime::chains_that_drop_by_default().expect("chains");
    assert_eq!(found.iter().map(|one| (&*one.chain.table, &*one.chain.name)).collect::<Vec<_>>(), [("host", "in")]);
}

#[test]
fn a_last_rule_of_iptables_that_rejects_is_found() {
    needs::programs(&["iptables-nft"]);
    isolation::own_network();
    let append = |rule: &str| {
        run("iptables-nft", &Vec::from_iter(["-A", "FORWARD"].into_iter().chain(rule.split(' '))), "");
        chains_that_block_egress().expect("chains").first().map(|chain| chain.egress_advice())
    };
    assert_eq!(append("-p tcp --dport 25 -j REJECT"), None);
    assert!(append("-m comment --comment last -j REJECT").expect("blocked").contains("iptables -I FORWARD"));
}
