//! Keys that the app file names.

use bellows_types::app::metrics::QueueLibrary;

use super::server::TestServer;
use super::{at_least, jobs, list, mail};

#[tokio::test]
#[ignore = "needs redis-server"]
async fn a_key_of_any_type_has_a_size() {
    let mut server = TestServer::start().await;
    let mut reader = server.reader();
    for (command, size) in [
        ("DEL jobs", 0),
        ("RPUSH jobs a", 1),
        ("SADD jobs a b", 2),
        ("ZADD jobs 1 a 2 b 3 c", 3),
        ("HSET jobs a 1 b 2", 2),
        ("XADD jobs * a 1", 1),
        ("INCRBY jobs 42", 42),
    ] {
        server.run("DEL jobs");
        server.run(command);
        assert_eq!(jobs(&mut reader, &list("jobs", &[])).await, size, "{command}");
        assert_eq!(jobs(&mut reader, &list("other", &["jobs"])).await, size, "{command}");
    }
    server.run("RPUSH other a");
    server.run("SADD unacked b c");
    assert_eq!(jobs(&mut reader, &list("other", &["unacked"])).await, 3, "only a hash of that name is Celery's");
    for text in ["many", "-1", "0000000000000000000000007"] {
        server.send(("SET", "jobs", text));
        assert_eq!(at_least(&mut reader, &list("other", &["jobs"]), "not a whole number").await, 1);
    }
}

#[tokio::test]
#[ignore = "needs redis-server"]
async fn a_list_needs_only_the_rights_for_the_sizes_of_its_keys() {
    let mut server = TestServer::start().await;
    for command in [
        "RPUSH jobs a",
        "RPUSH rq:queue:mail a",
        "ZADD rq:wip:mail 1 b",
        "RPUSH celery\x06\x163 a",
        "HSET unacked b 1 c 2",
    ] {
        server.run(command);
    }
    for (key, rights, size) in [
        ("jobs", "~jobs +llen", 1),
        ("rq:queue:mail", "~rq:queue:mail ~rq:wip:mail +llen +type +zcard", 2),
        ("celery", "~celery* ~unacked +llen +type +hlen", 3),
    ] {
        server.allow(rights);
        assert_eq!(jobs(&mut server.reader(), &list(key, &[])).await, size, "{key}");
    }
}

#[tokio::test]
#[ignore = "needs redis-server"]
async fn a_forbidden_key_of_a_named_queue_gives_a_lower_bound() {
    let mut server = TestServer::start().await;
    server.run("RPUSH queue:mail a b");
    server.allow("~queue:* +@read");
    assert_eq!(at_least(&mut server.reader(), &mail(QueueLibrary::Sidekiq, None), "refused ZCOUNT schedule").await, 2);
}
