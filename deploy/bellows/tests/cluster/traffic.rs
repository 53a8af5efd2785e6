//! Requests through the nodes' ingresses to an app with routes.

pub mod faults;

use std::net::Ipv4Addr;

use super::support::cluster_processes::free_port;
use super::support::events::Events;
use super::support::http;
use super::support::machine;
use super::*;

fn web(listen: u16) -> String {
    format!(
        "name: web\nimage: busybox\ncommand: [/bin/httpd, -f, -p, \"8080\", -h, /www]\nresources: {{cpu: 200m, memory: 64MiB}}\n\
         policy:\n  min: 0\n  max: 3\n  idle_grace: 1s\n  concurrency: {{target: 2}}\n\
         ports:\n  - {{name: web, port: 8080, protocol: http}}\nroutes:\n  - {{listen: {listen}, to: web}}\n"
    )
}

#[test]
fn a_request_to_any_node_starts_an_app_from_zero() {
    machine(&["busybox"]);
    let bench = with_busybox(&["--nodes", "2"]);
    let listen = free_port();
    bench.dev.cli.apply(&web(listen), &[]);
    assert_eq!(bench.dev.cli.replicas("web").len(), 0);
    let nodes = [1, 2].map(|node| SocketAddr::from((Ipv4Addr::new(127, 0, 0, node), listen)));
    let until = std::time::Instant::now() + TIMEOUT;
    while http::get(nodes[0], "/").is_err() {
        assert!(std::time::Instant::now() < until, "nobody listens on {}", nodes[0]);
        std::thread::yield_now(); // ports open a moment after the app is declared
    }
    for node in nodes {
        assert_eq!(http::body(node, "/"), "busybox serves\n", "asked at {node}");
    }
    bench.end();
}

/// Callers and the operator see why a request was rejected. The replica has more time to start than a request waits.
#[test]
fn an_app_that_never_listens_is_explained() {
    machine(&["busybox"]);
    let bench = with_busybox(&["--nodes", "1"]);
    let cli = &bench.dev.cli;
    let listen = free_port();
    let mute = web(listen).replace("[/bin/httpd, -f, -p, \"8080\", -h, /www]", "[sleep, \"1000\"]");
    cli.apply(&(mute + "hold: {time: 2s}\n"), &[]);
    let node = SocketAddr::from((Ipv4Addr::new(127, 0, 0, 1), listen));
    let until = std::time::Instant::now() + TIMEOUT;
    let output = loop {
        match http::get(node, "/") {
            Ok(output) => break output,
            Err(_) => assert!(std::time::Instant::now() < until, "nobody listens on {node}"),
        }
        std::thread::yield_now();
    };
    assert!(
        output.starts_with("HTTP/1.1 503 ") && output.contains("no replica accepted the request within 2"),
        "{output}"
    );
    assert!(output.contains("no replica is ready (1 starting"), "{output}");
    let mut events = Events::follow(cli);
    let received = events.until("the refusal is explained", TIMEOUT, |_| {
        let received = cli.json(&["explain", "web"]).to_string();
        received.contains("1 request was refused").then_some(received)
    });
    assert!(
        received.contains("1 at node-1, the last one ")
            && received.contains("no replica accepted the request within 2"),
        "{received}"
    );
    drop(events);
    bench.end();
}

/// `bellows bench traffic --only cycles` runs a hundred.
#[test]
fn no_request_fails_in_five_scaling_cycles() {
    machine(&[]);
    let rows = super::bench::rows(&["traffic", "--only", "cycles", "--cycles", "5"]);
    let judged: Vec<&Value> = rows.iter().filter(|row| row["met"].is_boolean()).collect();
    assert!(judged.len() == 3 && judged.iter().all(|row| row["met"] == true), "{rows:#?}");
}
