//! Streams and their groups.

use bellows_types::app::metrics::RedisQueue;

use super::server::TestServer;
use super::{check_scan, jobs};

fn events() -> RedisQueue {
    RedisQueue::Stream { key: "events".to_owned(), group: Some("workers".to_owned()) }
}

fn fill(server: &mut TestServer, entries: usize) {
    (0..entries).for_each(|_| server.send(("XADD", "events", "*", "job", "x".repeat(4_000))));
}

#[tokio::test]
#[ignore = "needs redis-server"]
async fn deleted_and_trimmed_entries_do_not_count() {
    let mut server = TestServer::start().await;
    let mut reader = server.reader();
    assert_eq!(jobs(&mut reader, &events()).await, 0);
    (1..=8).for_each(|id| server.run(&format!("XADD events {id}-0 job {id}")));
    for (command, expected) in [
        ("XGROUP CREATE events others $", 8),
        ("XGROUP CREATE events workers 0", 8),
        ("XREADGROUP GROUP workers one COUNT 2 STREAMS events >", 8),
        ("XACK events workers 1-0 2-0", 6),
        ("XDEL events 3-0", 5),
        ("XTRIM events MAXLEN 3", 3),
        ("XREADGROUP GROUP workers one NOACK STREAMS events >", 0),
        ("XADD events 9-0 job 9", 1),
        ("XGROUP SETID events workers 0", 4),
        ("XREADGROUP GROUP workers one COUNT 1 STREAMS events >", 4),
        ("XTRIM events MAXLEN 0", 1),
    ] {
        server.run(command);
        assert_eq!(jobs(&mut reader, &events()).await, expected, "{command}");
    }
}

#[tokio::test]
#[ignore = "needs redis-server"]
async fn a_reported_lag_costs_little_and_needs_no_right_to_read_entries() {
    let mut server = TestServer::start().await;
    server.run("XGROUP CREATE events workers 0 MKSTREAM");
    fill(&mut server, 600);
    let mut reader = server.reader();
    assert_eq!(jobs(&mut reader, &events()).await, 600);
    assert!(reader.client.received() < 50_000, "{}", reader.client.received());
    server.allow("~events +xlen +xinfo");
    assert_eq!(jobs(&mut server.reader(), &events()).await, 600);
}

#[tokio::test]
#[ignore = "needs redis-server"]
async fn an_unknown_lag_is_counted_over_several_readings() {
    let mut server = TestServer::start().await;
    fill(&mut server, 5);
    server.run("XGROUP CREATE events workers $");
    fill(&mut server, 600);
    let mut reader = server.reader();
    check_scan(&mut reader, &events(), 600, 10_000).await;
    server.run("XREADGROUP GROUP workers one COUNT 100 NOACK STREAMS events >");
    fill(&mut server, 1);
    assert_eq!(jobs(&mut reader, &events()).await, 501);
}
