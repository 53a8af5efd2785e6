//! Redirections of a Redis Cluster.

use super::server::TestServer;
use super::{at_least, jobs, list};

#[tokio::test]
#[ignore = "needs redis-server"]
async fn a_key_is_found_on_its_node_also_while_it_migrates() {
    let [mut empty, mut owner] = TestServer::cluster().await;
    owner.run("RPUSH jobs a b c");
    let queue = list("jobs", &[]);
    let mut readers = [empty.reader(), owner.reader()];
    let mut check = async |step: &str| {
        for reader in &mut readers {
            assert_eq!(jobs(reader, &queue).await, 3, "{step}");
        }
    };
    check("before the migration").await;

    // A redirection has only the network rights of the app.
    let allowed = empty.host.to_string();
    let mut restricted = empty.reader_with_egress(move |host| host == allowed);
    let cause = format!("redirects to {}: egress forbids it", owner.address());
    assert_eq!(at_least(&mut restricted, &queue, &cause).await, 0);

    let slot: u16 = owner.query(("CLUSTER", "KEYSLOT", "jobs"));
    let [to, from] = [&mut empty, &mut owner].map(|node| node.query::<String>(("CLUSTER", "MYID")));
    empty.run(&format!("CLUSTER SETSLOT {slot} IMPORTING {from}"));
    owner.run(&format!("CLUSTER SETSLOT {slot} MIGRATING {to}"));
    check("before the key moves").await;
    owner.run(&format!("MIGRATE {} jobs 0 60000", empty.address().replace(':', " ")));
    check("after the key has moved").await;
    for node in [&mut empty, &mut owner] {
        node.run(&format!("CLUSTER SETSLOT {slot} NODE {to}"));
    }
    check("after the slot has moved").await;

    // Without a host, the redirection leads back to the same node. The reading must still end.
    owner.run("CONFIG SET cluster-preferred-endpoint-type unknown-endpoint");
    assert_eq!(at_least(&mut owner.reader(), &queue, "refused LLEN jobs").await, 0);
}
