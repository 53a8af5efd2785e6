//! The real firewalld, with a system bus and a configuration of the test's own.

use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Child;

use bellows_runtime::{chains_that_block_egress, firewalld};
use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_change};
use rustix::thread::{UnshareFlags, unshare_unsafe};

use super::hosts::{Hosts, with_egress};
use super::neighbours::inside;
use super::*;
use crate::support::{test_timeout, wait_until};

struct Daemon(Child);

impl Daemon {
    fn start(program: &str, arguments: &[&str]) -> Self {
        Self(Command::new(program).args(arguments).stdout(Stdio::null()).spawn().expect(program))
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).expect("it is a child");
    }
}

/// Hides the machine's own bus and settings from all programs that the test starts.
fn own_system_bus() -> Daemon {
    // SAFETY: changes only this thread's mount namespace.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS) }.expect("a mount namespace");
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC).expect("private mounts");
    for folder in ["/run", "/etc/firewalld", "/var/log"] {
        mount("tmpfs", folder, "tmpfs", MountFlags::empty(), None).expect(folder);
    }
    std::fs::write("/etc/firewalld/firewalld.conf", "DefaultZone=public\nIPv6_rpfilter=no\n").expect("written");
    std::fs::create_dir("/run/dbus").expect("a folder");
    let bus = Daemon::start("dbus-daemon", &["--system", "--nofork", "--nopidfile"]);
    wait_until("the bus listens", || Path::new("/run/dbus/system_bus_socket").exists());
    bus
}

fn start_firewalld() -> Daemon {
    let daemon = Daemon::start("firewalld", &["--nofork", "--nopid"]);
    wait_until("firewalld blocks egress", || !chains_that_block_egress().expect("chains").is_empty());
    daemon
}

fn hosts() -> (Hosts, Daemon) {
    needs::programs(&["firewalld", "firewall-cmd", "dbus-daemon"]);
    (Hosts::new(), own_system_bus())
}

#[test(alone)]
fn the_agent_lets_egress_through_also_after_a_reload_and_a_restart() {
    let (hosts, _bus) = hosts();
    let first = start_firewalld();
    let firewall = with_egress();
    wait_until("the links are trusted", || hosts.has_egress());
    run("firewall-cmd", &["--reload"], "");
    wait_until("they still are", || hosts.has_egress());
    let listener = TcpListener::bind("198.51.100.1:0").expect("a free port");
    let address = listener.local_addr().expect("bound");
    let reaches_node = inside(&hosts.replica, || TcpStream::connect_timeout(&address, test_timeout()).is_ok());
    assert!(!reaches_node, "the zone does not open the node to replicas");
    firewall.set_egress(replica(34), false).expect("forbidden");
    assert!(!hosts.has_egress(), "nor other machines");
    firewall.set_egress(replica(34), true).expect("allowed");

    drop(first);
    nft("add table inet firewalld; delete table inet firewalld");
    let _second = Daemon::start("firewalld", &["--nofork", "--nopid"]);
    wait_until("firewalld has its rules", || listed().contains("filter_FORWARD"));
    wait_until("the links are trusted again", || listed().contains("goto filter_FWD_trusted") && hosts.has_egress());
}

#[test(alone)]
fn the_offered_commands_open_ports_and_egress() {
    let (hosts, _bus) = hosts();
    let _firewalld = start_firewalld();
    let listener = TcpListener::bind("198.51.100.1:7443").expect("a free port");
    let address = listener.local_addr().expect("bound");
    let is_open = || inside(&hosts.public, || TcpStream::connect_timeout(&address, test_timeout() / 10).is_ok());
    let closed = firewalld::closed_ports(&[7443, 8080]);
    assert!(closed == [7443, 8080] && !is_open());
    run("sh", &["-c", &firewalld::open_command(&closed)], "");
    assert!(firewalld::closed_ports(&[7443, 8080, 8443]) == [8443] && is_open());

    let advice = chains_that_block_egress().expect("chains")[0].egress_advice();
    run("sh", &["-c", advice.split('`').nth(1).expect("a command")], "");
    assert_eq!(chains_that_block_egress().expect("chains"), []);
    let _firewall = with_egress();
    assert!(hosts.has_egress());
}
