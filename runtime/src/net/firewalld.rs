//! firewalld rejects forwarded packets and new connections unless a zone allows them.
//!
//! The agent puts the links to replicas into the zone `trusted`, as Docker and Podman do with theirs. Its own table still decides what a
//! replica may reach. Which ports are open is left to the administrator.

use std::io;
use std::process::{Command, Stdio};

/// Does permanently what [`trust_replica_links`] does until firewalld restarts.
pub const TRUST_COMMAND: &str = "firewall-cmd --permanent --zone=trusted --add-interface=bw+ && firewall-cmd --reload";

/// Takes about half a second.
pub fn trust_replica_links() -> io::Result<()> {
    firewall_cmd(&["--zone=trusted", "--add-interface=bw+"]).map(drop)
}

/// Returns those of these TCP ports that the default zone does not list: all, if firewalld does not answer.
pub fn closed_ports(ports: &[u16]) -> Vec<u16> {
    let listed = firewall_cmd(&["--list-ports"]).unwrap_or_else(|error| {
        tracing::debug!(%error, "cannot ask firewalld for its open ports");
        String::new()
    });
    ports.iter().copied().filter(|port| !is_listed(&listed, *port)).collect()
}

/// Returns the command that opens TCP ports in the default zone.
pub fn open_command(ports: &[u16]) -> String {
    let options: Vec<String> = ports.iter().map(|port| format!("--add-port={port}/tcp")).collect();
    format!("firewall-cmd --permanent {} && firewall-cmd --reload", options.join(" "))
}

fn is_listed(listed: &str, port: u16) -> bool {
    let range = |entry: &str| {
        let ports = entry.strip_suffix("/tcp")?;
        let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
        Some(first.parse::<u16>().ok()?..=last.parse().ok()?)
    };
    listed.split_whitespace().filter_map(range).any(|range| range.contains(&port))
}

fn firewall_cmd(arguments: &[&str]) -> io::Result<String> {
    let output = Command::new("firewall-cmd").args(arguments).stdin(Stdio::null()).output()?;
    if !output.status.success() {
        let cause = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("firewall-cmd failed: {}", cause.trim())));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_ports_and_ranges_are_read() {
        let open = [80, 443, 7399, 7400, 7443, 7444].map(|port| is_listed("80/tcp 443/udp 7400-7443/tcp\n", port));
        assert_eq!(open, [true, false, false, true, true, false]);
    }
}
