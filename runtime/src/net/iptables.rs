//! Lets the egress of replicas through the firewalls of Docker and ufw, which drop forwarded packets.
//!
//! Both keep a chain for the rules of others. From there, packets of the links to replicas go to a chain of Bellows. The agent's
//! own table still decides what a replica may reach. A firewall that an administrator has written is never changed.
//!
//! The rules are written with `iptables`, because Docker and ufw fail on a table that has rules which it cannot read.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::process::{Command, Stdio};

use super::nftables::{Chain, IPV4};
use super::other_firewalls::{ChainManager, DroppingChain};

pub const OWN_CHAIN: &str = "BELLOWS-FORWARD";
const DOCKER_CHAIN: &str = "DOCKER-USER";
/// It comes after the rules of `ufw route`, so those decide first.
const UFW_CHAIN: &str = "ufw-after-forward";

/// The kernel has two independent sets of tables, and each can drop a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IptablesBackend {
    Nftables,
    Legacy,
}

impl IptablesBackend {
    /// Listing the legacy table would load it, which slows down every packet.
    pub fn is_legacy_in_use() -> bool {
        let names = std::fs::read_to_string("/proc/thread-self/net/ip_tables_names");
        names.is_ok_and(|names| names.lines().any(|name| name == "filter"))
    }

    /// Adds or corrects the rules, if Docker or ufw needs them.
    pub fn allow_egress(self) -> io::Result<()> {
        self.change(self.list()?.changes_for_egress())
    }

    pub fn remove_rules(self) -> io::Result<()> {
        self.change(self.list()?.changes_for_removal())
    }

    pub fn list(self) -> io::Result<FilterTable> {
        Ok(FilterTable(self.run("", &["-S"], "")?.lines().map(str::to_owned).collect()))
    }

    /// Makes all changes or none.
    fn change(self, lines: Vec<String>) -> io::Result<()> {
        if lines.is_empty() {
            return Ok(());
        }
        self.run("-restore", &["--noflush"], &format!("*filter\n{}\nCOMMIT\n", lines.join("\n"))).map(drop)
    }

    fn run(self, suffix: &str, arguments: &[&str], input: &str) -> io::Result<String> {
        let program = format!("iptables-{}{suffix}", if self == Self::Legacy { "legacy" } else { "nft" });
        let failed = |cause: &str| io::Error::other(format!("{program} failed ({})", cause.trim().replace(": ", ", ")));
        let mut command = Command::new(&program);
        command.env("PATH", std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin");
        command
            .args(["--wait", "2"])
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = command.spawn().map_err(|error| failed(&error.to_string()))?;
        let written = child.stdin.take().map_or(Ok(()), |mut pipe| pipe.write_all(input.as_bytes()));
        let output = child.wait_with_output()?;
        if !output.status.success() {
            return Err(failed(String::from_utf8_lossy(&output.stderr).lines().next().unwrap_or_default()));
        }
        written.map(|()| String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

/// The lines of `iptables -S`.
pub struct FilterTable(Vec<String>);

impl FilterTable {
    /// Returns its built-in chains that drop what no rule accepts, as those of the legacy table.
    pub fn dropping_chains(&self) -> Vec<DroppingChain> {
        let manager = match self.offered_chain() {
            Some(UFW_CHAIN) => ChainManager::Ufw,
            Some(_) => ChainManager::Docker,
            None if self.has("-N FORWARD_ZONES") => ChainManager::Firewalld,
            None => ChainManager::Iptables,
        };
        let dropping = |name: &str| {
            let chain = Chain {
                family: IPV4,
                table: "filter".to_owned(),
                name: name.to_owned(),
                filters_input: name == "INPUT",
                filters_forwarded: name == "FORWARD",
                drops_by_default: true,
            };
            DroppingChain { chain, manager, is_legacy: true }
        };
        ["INPUT", "FORWARD"].into_iter().filter(|name| self.drops(name)).map(dropping).collect()
    }

    pub fn has_rule_for_replicas(&self) -> bool {
        self.0.iter().any(|line| line.contains(" -i bw+ "))
    }

    fn has(&self, line: &str) -> bool {
        self.0.iter().any(|own| own == line)
    }

    fn rules_of(&self, chain: &str) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(move |line| line.strip_prefix("-A ")?.strip_prefix(chain)?.strip_prefix(' '))
    }

    fn drops(&self, chain: &str) -> bool {
        let refuses_all = |rule: &str| rule == "-j DROP" || rule.starts_with("-j REJECT");
        self.has(&format!("-P {chain} DROP"))
            || self.rules_of(chain).any(refuses_all)
            || self.rules_of(&format!("ufw-reject-{}", chain.to_lowercase())).any(refuses_all)
    }

    fn offered_chain(&self) -> Option<&'static str> {
        [UFW_CHAIN, DOCKER_CHAIN].into_iter().find(|chain| self.has(&format!("-A FORWARD -j {chain}")))
    }

    fn jumps(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(|line| line.strip_prefix("-A ")).filter(|rule| rule.ends_with(OWN_CHAIN))
    }

    /// Docker's containers stay as reachable as from other machines: at their published ports only.
    fn own_rules(&self) -> Vec<String> {
        let to_docker = self.0.iter().filter_map(|line| line.strip_suffix(" -j DOCKER")?.rsplit_once(" -o "));
        let bridges: BTreeSet<&str> = to_docker.map(|(_, bridge)| bridge).collect();
        let replies = "-m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT".to_owned();
        let left_to_docker = bridges.into_iter().map(|bridge| format!("-o {bridge} -j RETURN"));
        std::iter::once(replies).chain(left_to_docker).chain(["-i bw+ -j ACCEPT".to_owned()]).collect()
    }

    fn changes_for_egress(&self) -> Vec<String> {
        let Some(offered) = self.offered_chain().filter(|_| self.drops("FORWARD")) else { return Vec::new() };
        // The administrator's own rules for replicas are not overruled.
        if self.0.iter().any(|line| line.contains(" -i bw+ ") && !line.contains(OWN_CHAIN)) {
            return self.changes_for_removal();
        }
        let mut changes = Vec::new();
        let rules = self.own_rules();
        if !self.rules_of(OWN_CHAIN).eq(&rules) {
            // This creates or empties the chain.
            changes.push(format!(":{OWN_CHAIN} - [0:0]"));
            changes.extend(rules.iter().map(|rule| format!("-A {OWN_CHAIN} {rule}")));
        }
        let position = 1 + self.rules_of(offered).take_while(|rule| *rule != "-j RETURN").count();
        let jumps = ["-o", "-i"].map(|side| format!("{side} bw+ -j {OWN_CHAIN}"));
        let missing = jumps.iter().filter(|jump| !self.has(&format!("-A {offered} {jump}")));
        changes.extend(missing.map(|jump| format!("-I {offered} {position} {jump}")));
        changes
    }

    fn changes_for_removal(&self) -> Vec<String> {
        let mut changes: Vec<String> = self.jumps().map(|rule| format!("-D {rule}")).collect();
        if self.has(&format!("-N {OWN_CHAIN}")) {
            changes.extend([format!("-F {OWN_CHAIN}"), format!("-X {OWN_CHAIN}")]);
        }
        changes
    }
}
