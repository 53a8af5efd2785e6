//! What a container sees, and how it is reached.

use super::*;

#[test]
fn dev_does_not_depend_on_the_image() {
    let node = test_node();
    let busybox = node.busybox();
    crate::support::put(&busybox.join("dev/own"), b"of the image");
    let runtime = node.start();
    for (name, path, code) in [("image", "/dev/own", 1), ("node", "/dev/null", 0)] {
        let mut spec = node.spec(name, &["/bin/busybox", "ls", path]);
        spec.root = busybox.clone();
        runtime.launch(&spec).expect("launched");
        assert_eq!(runtime.reap(&spec.id).expect("reaped").exit, ContainerExit::Code(code), "{path}");
    }
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

/// Closed connections of an earlier container that are still in TIME_WAIT must not block the port.
#[test]
fn a_reused_network_has_no_old_connections() {
    let node = test_node();
    let runtime = node.start();
    let (mut seen, mut seen_again) = (BTreeSet::new(), false);
    for number in 0..100 {
        let spec = node.spec(&format!("server-{number}"), &["/bin/payload", "listen", "8080"]);
        let address = launch_in_its_turn(&runtime, &spec).address;
        wait_until("it listens", || runtime.listening(&spec.id, 8080).expect("asked"));
        let mut message = String::new();
        let mut stream =
            TcpStream::connect_timeout(&(address, 8080).into(), Duration::from_secs(2)).expect("it listens");
        // The server closes first, so its end of the connection enters TIME_WAIT.
        stream.read_to_string(&mut message).expect("readable");
        assert_eq!(message, "hello\n");
        runtime.kill(&spec.id).expect("killed");
        runtime.reap(&spec.id).expect("reaped");
        runtime.forget(&spec.id).expect("forgotten");
        // Becomes true when an address is used again after its quarantine.
        seen_again = !seen.insert(address);
        if seen_again {
            break;
        }
    }
    assert!(seen_again, "no address was used again");
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

#[test]
fn a_container_is_reachable_at_its_own_address() {
    let node = test_node();
    let runtime = node.start();
    let spec = node.spec("server", &["/bin/payload", "listen", "80"]);
    let running = runtime.launch(&spec).expect("launched");
    wait_until("it listens", || runtime.listening(&spec.id, 80).expect("asked"));
    assert!(!runtime.listening(&spec.id, 81).expect("asked"));
    let mut streams = [
        TcpStream::connect_timeout(&(running.address, 80).into(), Duration::from_secs(2))
            .expect("reached from the host"),
        runtime.dial(&spec.id, 80, Duration::from_secs(2)).expect("dialled inside"),
    ];
    for stream in &mut streams {
        let mut message = String::new();
        stream.read_to_string(&mut message).expect("read");
        assert_eq!(message, "hello\n");
    }
    // A socket made in the container keeps its network namespace alive.
    drop(streams);
    assert!(runtime.dial(&spec.id, 81, Duration::from_secs(2)).is_err());
    assert!(runtime.usage(&spec.id).is_ok());
    runtime.kill(&spec.id).expect("killed");
    runtime.reap(&spec.id).expect("reaped");
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

#[test]
fn a_container_is_isolated() {
    let node = test_node();
    let image = node.busybox();
    let runtime = node.start();
    let script = "hostname; echo $$; ls /proc | grep -c '^[0-9]'; cat /proc/self/uid_map; id -u; ls /dev | tr '\\n' ' '; echo; \
        cat /proc/self/cgroup | grep -c '/$'; cat /proc/self/cgroup | grep -v '/$' | grep -c bellows; \
        touch /x && echo written; touch /proc/sys/kernel/hostname 2>/dev/null || echo ro; cat /proc/keys | wc -c; \
        grep -E 'NoNewPrivs|Seccomp:|CapBnd' /proc/self/status; cat /etc/hosts | tail -1; ip -o -4 addr show eth0 | grep -c inet; \
        echo hi > /dev/null && wc -c < /dev/null; ls /sys/class/net | tr '\\n' ' '; cat /proc/self/mountinfo | wc -l; ulimit -n; pwd";
    let mut spec = node.spec("inside", &["sh", "-c", script]);
    spec.root = image;
    spec.hostname = "box".into();
    spec.limits.open_files = 1234;
    spec.working_dir = "/made/on/demand".into();
    let running = runtime.launch(&spec).expect("launched");
    let exit = runtime.reap(&spec.id).expect("reaped").exit;
    let message: Vec<String> = lines(&runtime, "inside").into_iter().map(|line| line.text).collect();
    println!("{}", message.join("\n"));
    assert_eq!(exit, ContainerExit::Code(0));
    assert_eq!(message[0], "box");
    assert_eq!(message[1], "2");
    assert!(message[2].parse::<u32>().is_ok_and(|n| n <= 5), "sees {} processes", message[2]);
    assert_eq!(message[3].split_whitespace().collect::<Vec<_>>()[2], "65536");
    assert_ne!(message[3].split_whitespace().collect::<Vec<_>>()[1], "0");
    assert_eq!(message[4], "0");
    assert_eq!(
        message[5].trim(),
        "bellows fd full mqueue null ptmx pts random shm stderr stdin stdout tty urandom zero"
    );
    let text = message.join("\n");
    for want in [
        "written",
        "ro",
        "NoNewPrivs:\t1",
        "Seccomp:\t2",
        "CapBnd:\t00000000a80425fb",
        "eth0 lo",
        "1234",
        "/made/on/demand",
    ] {
        assert!(text.contains(want), "{want} is missing in\n{text}");
    }
    assert!(text.contains(&format!("{}\tbox", running.address)));
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

#[test]
fn hidden_directories_are_empty_and_read_only() {
    let node = test_node();
    let image = node.busybox();
    if fs::read_dir("/sys/firmware").is_ok_and(|mut entries| entries.next().is_none()) {
        needs::ignore("this machine has nothing in /sys/firmware");
    }
    let runtime = node.start();
    let script = "[ -d /sys/firmware ] && [ -z \"$(ls /sys/firmware)\" ] || exit 1
        touch /sys/firmware/x 2>/dev/null && exit 2; grep -q ' /sys/firmware [a-z]* ro' /proc/mounts || exit 3";
    let mut spec = node.spec("hidden", &["sh", "-c", script]);
    spec.root = image;
    runtime.launch(&spec).expect("launched");
    assert_eq!(runtime.reap(&spec.id).expect("reaped").exit, ContainerExit::Code(0));
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}

#[test]
fn a_program_runs_as_its_user() {
    let node = test_node();
    let image = node.busybox();
    let runtime = node.start();
    let mut spec =
        node.spec("user", &["sh", "-c", "id; grep CapEff /proc/self/status; touch /x || echo refused; kill -TERM $$"]);
    spec.root = image;
    spec.user = User { uid: 33, gid: 44, groups: vec![55] };
    runtime.launch(&spec).expect("launched");
    assert_eq!(runtime.reap(&spec.id).expect("reaped").exit, ContainerExit::Signal(15));
    let message: Vec<String> = lines(&runtime, "user").into_iter().map(|line| line.text).collect();
    assert_eq!(message[0], "uid=33 gid=44 groups=55");
    assert_eq!(message[1], "CapEff:\t0000000000000000");
    assert!(message.contains(&"refused".to_owned()), "{message:?}");
    let mut spec = ContainerSpec { user: spec.user, ..node.spec("strict", &["/bin/payload", "exit", "4"]) };
    spec.deny_calls = vec![libc::SYS_prctl as u32];
    runtime.launch(&spec).expect("launched, although changing the user usually needs that call");
    assert_eq!(runtime.reap(&spec.id).expect("reaped").exit, ContainerExit::Code(4));
    runtime.shutdown().expect("shut down");
    node.assert_clean();
}
