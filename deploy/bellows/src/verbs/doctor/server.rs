//! Checks of the server on which the command runs.

use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::process::Command;

use bellows_runtime::{ChainManager, DroppingChain, Runtime, firewalld};
use bellows_types::error_chain;
use bellows_types::ports::{CONTROLLER_PORT, DASHBOARD_PORT, HEALTH_PORT, INGRESS_PORT, INGRESS_TLS_PORT, LINK_PORT};

use super::Finding;
use crate::units::show_bytes;

/// The ports of a controller and of a node to which other machines connect.
const PUBLIC_PORTS: [&[u16]; 2] = [&[CONTROLLER_PORT], &[LINK_PORT, INGRESS_PORT, INGRESS_TLS_PORT]];
const PORTS: [(u16, &str); 5] = [
    (CONTROLLER_PORT, "--listen"),
    (DASHBOARD_PORT, "--dashboard"),
    (LINK_PORT, "--links"),
    (HEALTH_PORT, "--health"),
    (INGRESS_PORT, "--ingress-port"),
];

pub(super) fn check(state: &Path) -> Vec<Finding> {
    let mut findings = match nix::unistd::geteuid().is_root() {
        true => kernel(state).into_iter().chain(firewalls()).collect(),
        false => vec![Finding::new("kernel", false, "not checked", "on a server, run it as root").at_worst_a_warning()],
    };
    if let Some(disk) = state.ancestors().find_map(|folder| rustix::fs::statvfs(folder).ok()) {
        let (free, size) = (disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize);
        findings.push(Finding::new(
            "disk",
            free > size / 20,
            format!("{} of {} free", show_bytes(free), show_bytes(size)),
            "free disk space, for example with `bellows image prune`",
        ));
    }
    findings.push(super::swap::check());
    let synchronised = stdout("timedatectl", &["show", "--property=NTPSynchronized", "--value"])
        .is_some_and(|text| text.trim() == "yes");
    findings.push(
        Finding::new(
            "clock",
            synchronised,
            if synchronised { "synchronised" } else { "not known to be synchronised" },
            "install systemd-timesyncd or chrony",
        )
        .at_worst_a_warning(),
    );
    findings.extend(PORTS.map(|(number, flag)| port(number, flag)));
    findings
}

fn kernel(state: &Path) -> Vec<Finding> {
    let missing = Runtime::check(state).into_iter().filter(|feature| feature.required).filter_map(|one| {
        Some(Finding::new("kernel", false, format!("{}: {}", one.feature, one.found.err()?), one.mend))
    });
    let mut findings: Vec<_> = missing.collect();
    findings.extend(
        findings
            .is_empty()
            .then(|| Finding::new("kernel", true, rustix::system::uname().release().to_string_lossy(), "")),
    );
    let possible = Path::new("/dev/loop-control").exists() && stdout("mkfs.ext4", &["-V"]).is_some();
    findings.push(
        Finding::new(
            "volumes",
            possible,
            if possible { "possible" } else { "no loop devices or no mkfs.ext4" },
            "run `modprobe loop`, and install e2fsprogs",
        )
        .at_worst_a_warning(),
    );
    findings
}

fn firewalls() -> Vec<Finding> {
    let chains = bellows_runtime::chains_that_drop_by_default()
        .and_then(|dropping| Ok((dropping, bellows_runtime::chains_that_block_egress()?)));
    let (dropping, blocking) = match chains {
        Ok(chains) => chains,
        Err(error) => return vec![Finding::new("firewall", false, error_chain(&error), "run `bellows agent --check`")],
    };
    let is_firewalld = |chain: &DroppingChain| chain.manager == ChainManager::Firewalld;
    let (of_firewalld, others): (Vec<_>, Vec<_>) = dropping.into_iter().partition(is_firewalld);
    let mut findings = Vec::new();
    if !of_firewalld.is_empty() {
        findings.push(firewalld_zones(blocking.iter().any(is_firewalld)));
    }
    if findings.is_empty() || !others.is_empty() {
        findings.push(other_firewalls(&others));
    }
    findings
}

/// Checks the ports of the services that run, or of both before any does. A node opens its shared ports only with the first route.
fn firewalld_zones(blocks_egress: bool) -> Finding {
    let running: Vec<_> = PUBLIC_PORTS.into_iter().filter(|ports| ports.iter().copied().any(is_used)).collect();
    let closed = firewalld::closed_ports(&if running.is_empty() { PUBLIC_PORTS.concat() } else { running.concat() });
    let mut problems = Vec::new();
    let mut commands = Vec::new();
    if !closed.is_empty() {
        let ports: Vec<String> = closed.iter().map(u16::to_string).collect();
        problems.push(format!("does not open TCP {} in its default zone", ports.join(", ")));
        commands.push(format!("`{}`", firewalld::open_command(&closed)));
    }
    if blocks_egress {
        problems.push("rejects the egress of replicas".to_owned());
        commands.push(format!("`{}`", firewalld::TRUST_COMMAND));
    }
    let found = if problems.is_empty() { "allows the ports and egress".to_owned() } else { problems.join(", and ") };
    Finding::new(
        "firewall",
        problems.is_empty(),
        format!("firewalld {found}"),
        format!("run {}", commands.join(" and ")),
    )
    .at_worst_a_warning()
}

fn other_firewalls(dropping: &[DroppingChain]) -> Finding {
    let names: Vec<_> = dropping.iter().map(DroppingChain::to_string).collect();
    let found =
        format!("drops by default: {}", if names.is_empty() { "no chain".to_owned() } else { names.join(", ") });
    Finding::new(
        "firewall",
        dropping.iter().all(DroppingChain::is_opened_by_agent),
        found,
        match dropping.iter().any(|one| one.chain.filters_forwarded && !one.is_opened_by_agent()) {
            true => "accept TCP 7400 and 7443 from the cluster, and for egress forwarding from and to interfaces bw*",
            false => "accept TCP 7400 and 7443 from the cluster",
        },
    )
    .at_worst_a_warning()
}

fn is_used(port: u16) -> bool {
    TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).is_err()
}

fn port(number: u16, flag: &str) -> Finding {
    let user = is_used(number).then(|| {
        let listed = stdout("ss", &["-Hltnp", &format!("sport = {number}")]).unwrap_or_default();
        listed.split('"').nth(1).unwrap_or("an unknown process").to_owned()
    });
    let found = user.as_ref().map_or("free".to_owned(), |user| format!("used by {user}"));
    Finding::new(
        &format!("port {number}"),
        user.is_none_or(|user| user == "bellows" || user == "bellows-ingress"),
        found,
        format!("stop it, or choose another port with {flag}"),
    )
    .at_worst_a_warning()
}

fn stdout(program: &str, arguments: &[&str]) -> Option<String> {
    let output = Command::new(program)
        .args(arguments)
        .env("PATH", std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin")
        .output()
        .ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}
