//! Egress beside the real ufw, and beside the rules that Docker writes, with both backends of iptables.

use rustix::mount::{MountPropagationFlags, mount_bind, mount_change};
use rustix::thread::{UnshareFlags, unshare_unsafe};

use super::hosts::{Hosts, with_egress};
use super::*;
use crate::support::wait_until;

/// The forwarding rules of Docker 20.10.
const DOCKER: &str = "*filter
:FORWARD DROP [0:0]
:DOCKER - [0:0]
:DOCKER-USER - [0:0]
-A FORWARD -j DOCKER-USER
-A FORWARD -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A FORWARD -o docker0 -j DOCKER
-A FORWARD -i docker0 ! -o docker0 -j ACCEPT
-A DOCKER-USER -d 192.0.2.99/32 -j DROP
-A DOCKER-USER -j RETURN
COMMIT
";

fn check_docker(iptables: &str) {
    let hosts = Hosts::new();
    run(&format!("{iptables}-restore"), &[], DOCKER);
    let rules = |chain: &[&str]| run(iptables, &[&["-w", "-S"], chain].concat(), "");
    let before = rules(&[]);
    let firewall = with_egress();
    wait_until("egress works", || hosts.has_egress());
    let lines = [
        "-N DOCKER-USER",
        "-d 192.0.2.99/32 -j DROP",
        "-i bw+ -j BELLOWS-FORWARD",
        "-o bw+ -j BELLOWS-FORWARD",
        "-j RETURN",
    ];
    assert_eq!(Vec::from_iter(rules(&["DOCKER-USER"]).replace("-A DOCKER-USER ", "").lines()), lines);
    assert!(rules(&["BELLOWS-FORWARD"]).contains("-o docker0 -j RETURN"), "Docker still protects its containers");
    assert_eq!(firewall.egress_problem(), None);
    firewall.set_egress(replica(34), false).expect("forbidden");
    assert!(!hosts.has_egress(), "the agent's own rules still apply");

    let other = open("10.77.5.0/24");
    firewall.remove().expect("removed");
    assert!(rules(&[]).contains("BELLOWS-FORWARD"), "the other agent needs the rules");
    other.remove().expect("removed");
    assert_eq!(rules(&[]), before);
}

#[test]
fn egress_passes_the_rules_of_docker() {
    needs::programs(&["iptables-nft"]);
    check_docker("iptables-nft");
}

#[test]
fn egress_passes_the_rules_of_docker_in_the_legacy_tables() {
    needs::programs(&["iptables-legacy"]);
    check_docker("iptables-legacy");
}

#[test]
fn the_firewall_of_an_administrator_is_named_and_not_changed() {
    needs::programs(&["iptables-legacy"]);
    let hosts = Hosts::new();
    run("iptables-legacy", &["-w", "-P", "FORWARD", "DROP"], "");
    let firewall = with_egress();
    wait_until("the problem is known", || firewall.egress_problem().is_some());
    let problem = firewall.egress_problem().expect("a problem");
    assert!(problem.contains("\"FORWARD\" of table \"filter\" of iptables-legacy") && !hosts.has_egress(), "{problem}");
    for command in problem.split('`').skip(1).step_by(2) {
        run("sh", &["-c", &format!("{command} -w")], "");
    }
    wait_until("the offered commands help", || hosts.has_egress() && firewall.egress_problem().is_none());
}

#[test]
fn egress_passes_ufw_also_after_a_reload() {
    needs::programs(&["ufw"]);
    let hosts = Hosts::new();
    let settings = tempfile::tempdir().expect("a folder");
    run("cp", &["-a", "/etc/ufw/.", &settings.path().to_string_lossy()], "");
    // SAFETY: changes only this thread's mount namespace.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS) }.expect("a mount namespace");
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC).expect("private mounts");
    mount_bind(settings.path(), "/etc/ufw").expect("a copy of the settings");
    run("ufw", &["logging", "off"], "");
    run("ufw", &["--force", "enable"], "");

    let firewall = with_egress();
    wait_until("egress works", || hosts.has_egress());
    run("ufw", &["reload"], "");
    wait_until("it works again", || hosts.has_egress());
    run("ufw", &["route", "reject", "to", "any"], "");
    assert!(!hosts.has_egress(), "the administrator's rule comes first");
    firewall.remove().expect("removed");
    assert!(!listed().contains("BELLOWS"), "{}", listed());
}
