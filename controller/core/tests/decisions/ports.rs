//! Routes whose `listen` is one of the ports that the agents' flags set.

use std::collections::BTreeMap;

use bellows_core::Config;
use bellows_core::input::NodePorts;
use bellows_core::model::command::Outcome;
use bellows_types::AppSpec;
use bellows_types::app::{CertificateSource, Protocol, Route};
use bellows_types::units::Millis;

use crate::support::TestCluster;
use crate::support::app::{app, apply, resources, route};

fn cluster() -> TestCluster {
    let mut cluster = TestCluster::new(Config::default());
    let node = cluster.join("n1", resources(4_000, 4_096), BTreeMap::new());
    cluster.disconnect(node);
    let ports = NodePorts { http: vec![80], tls: vec![443], on_demand_tls: Some(8443), reserved: vec![7482] };
    cluster.agents.get_mut(&node).expect("it joined").facts.ports = ports;
    cluster.connect(node);
    cluster.run(Millis(1_500));
    cluster
}

fn listening(port: u16, protocol: Protocol, tls: bool) -> AppSpec {
    let mut spec = app("listening", 0);
    spec.template.network.ports[0].protocol = protocol;
    spec.traffic.routes.push(Route { listen: Some(port), tls, ..route("") });
    spec
}

fn shared(certificate: Option<CertificateSource>) -> AppSpec {
    let mut spec = app("shared", 0);
    spec.traffic.routes.push(Route { certificate, ..route("a.example") });
    spec
}

fn refusal(cluster: &mut TestCluster, spec: AppSpec) -> Option<String> {
    match cluster.request(apply(spec)).expect("it is answered") {
        Outcome::Refused(refusal) => Some(refusal.to_string()),
        _ => None,
    }
}

#[test]
fn of_two_routes_that_need_one_port_the_later_is_refused() {
    let (auto, http, tcp) = (Some(CertificateSource::Auto), Protocol::Http, Protocol::Tcp);
    let cases = [
        (listening(80, tcp, false), None, true),
        (listening(80, http, true), None, true),
        (listening(80, http, false), None, false),
        (listening(443, tcp, true), None, true),
        (listening(443, http, true), None, false),
        (listening(8443, http, true), auto.clone(), true),
        (listening(8443, tcp, false), None, false),
        (listening(9000, tcp, false), auto, false),
    ];
    for (listener, certificate, collides) in cases {
        let both = [listener, shared(certificate)];
        for (first, second) in [(&both[0], &both[1]), (&both[1], &both[0])] {
            let mut cluster = cluster();
            assert_eq!(refusal(&mut cluster, first.clone()), None);
            let names_first =
                refusal(&mut cluster, second.clone()).map(|text| text.contains(&format!("app {}", first.name)));
            assert_eq!(names_first, collides.then_some(true), "{:?}", both[0].traffic.routes);
        }
    }
}

#[test]
fn a_port_of_the_agent_itself_is_refused() {
    let refusal = refusal(&mut cluster(), listening(7482, Protocol::Http, false));
    assert!(refusal.as_ref().is_some_and(|text| text.contains("--health")), "{refusal:?}");
}

#[test]
fn a_collision_that_a_later_node_causes_blocks_no_further_route() {
    let mut cluster = cluster();
    assert_eq!(refusal(&mut cluster, listening(9000, Protocol::Tcp, false)), None);
    assert_eq!(refusal(&mut cluster, shared(None)), None);
    let node = cluster.join("n2", resources(4_000, 4_096), BTreeMap::new());
    cluster.disconnect(node);
    cluster.agents.get_mut(&node).expect("it joined").facts.ports.http = vec![9000];
    cluster.connect(node);
    cluster.run(Millis(1_500));
    let mut further = app("further", 0);
    further.traffic.routes.push(route("b.example"));
    assert_eq!(refusal(&mut cluster, further), None);
}
