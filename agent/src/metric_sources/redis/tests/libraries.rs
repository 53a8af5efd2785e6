//! The real libraries, driven by the scripts in `tests/queues`. Large queues are written directly.

use std::path::Path;
use std::process::Stdio;

use bellows_types::app::metrics::{QueueLibrary, RedisQueue};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde_json::json;
use tempfile::NamedTempFile;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::Command;

use super::server::{PATIENCE, Polls, TestServer};
use super::{at_least, check_scan, jobs, list, mail};

/// Stops a script with its workers, and shows their log, if the test fails.
struct RunningScript {
    group: Pid,
    log: NamedTempFile,
}

impl Drop for RunningScript {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("stopping the script: {:?}", killpg(self.group, Signal::SIGKILL));
            eprintln!("{}", std::fs::read_to_string(&self.log).unwrap_or_else(|error| error.to_string()));
        }
    }
}

/// Runs a script that prints a number of jobs after each step, and then waits for a line. All `queues` must reach that number.
async fn check(server: &TestServer, [program, script]: [&str; 2], prefix: &str, queues: &[RedisQueue], steps: usize) {
    let executable = std::env::current_exe().expect("the test has a path");
    let installed = executable.ancestors().map(|folder| folder.join("queue-libraries")).find(|path| path.is_dir());
    let installed = installed.expect("`deploy/test` has installed the libraries into the build folder");
    let log = NamedTempFile::new().expect("a temporary file");
    let mut process = Command::new(program)
        .arg(script)
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/queues"))
        .env("PYTHONPATH", installed.join("python"))
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .env("NODE_PATH", installed.join("node_modules"))
        .env("REDIS_URL", format!("redis://{}", server.address()))
        .env("PREFIX", prefix)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(log.reopen().expect("it exists"))
        .process_group(0)
        .spawn()
        .expect("`deploy/test` has installed the program");
    let _script = RunningScript { group: Pid::from_raw(process.id().expect("it runs").cast_signed()), log };
    let mut input = process.stdin.take().expect("it is piped");
    let mut lines = BufReader::new(process.stdout.take().expect("it is piped")).lines();

    let mut readers: Vec<_> = queues.iter().map(|_| server.reader()).collect();
    for _ in 0..steps {
        let line = tokio::time::timeout(PATIENCE, lines.next_line()).await.expect("the step ends");
        let line = line.expect("it is text").expect("the script has another step");
        let expected: u64 = line.split(' ').next().and_then(|jobs| jobs.parse().ok()).expect(&line);
        for (reader, queue) in readers.iter_mut().zip(queues) {
            let mut polls = Polls::new();
            // Workers take and acknowledge jobs in the background.
            while let found = jobs(reader, queue).await
                && found != expected
            {
                polls.next(&format!("{queue:?} has {found} jobs, expected {line}")).await;
            }
            reader.disconnect();
        }
        input.write_all(b"\n").await.expect("the script waits");
    }
    assert!(process.wait().await.expect("it was started").success());
}

#[tokio::test]
#[ignore = "needs redis-server and Celery, which `deploy/test` installs"]
async fn celery_tasks_count_for_their_queue() {
    let script = ["python3", "celery_steps.py"];
    let servers = [TestServer::start().await, TestServer::start().await];
    let by_default = [mail(QueueLibrary::Celery, None), list("mail", &[]), list("mail", &["unacked"])];
    let with_options = [mail(QueueLibrary::Celery, Some("shop/"))];
    tokio::join!(check(&servers[0], script, "", &by_default, 6), check(&servers[1], script, "shop/", &with_options, 6));
}

#[tokio::test]
#[ignore = "needs redis-server and RQ, which `deploy/test` installs"]
async fn rq_jobs_count_for_their_queue() {
    let script = ["python3", "rq_steps.py"];
    let server = TestServer::start().await;
    check(&server, script, "", &[mail(QueueLibrary::Rq, None), list("rq:queue:mail", &[])], 7).await;
    check(&server, script, "shop", &[mail(QueueLibrary::Rq, Some("shop"))], 7).await;
}

#[tokio::test]
#[ignore = "needs redis-server and BullMQ, which `deploy/test` installs"]
async fn bullmq_jobs_count_for_their_queue_also_in_a_cluster() {
    let script = ["node", "bullmq_steps.js"];
    let queues = [mail(QueueLibrary::BullMq, None), list("bull:mail:wait", &[])];
    check(&TestServer::start().await, script, "", &queues, 9).await;
    let queues = [mail(QueueLibrary::BullMq, Some("{shop}")), list("{shop}:mail:wait", &[])];
    check(&TestServer::cluster().await[0], script, "{shop}", &queues, 9).await;
}

#[tokio::test]
#[ignore = "needs redis-server and Sidekiq, which `deploy/test` installs"]
async fn sidekiq_jobs_count_for_their_queue() {
    let queues = [mail(QueueLibrary::Sidekiq, None), list("queue:mail", &[])];
    check(&TestServer::start().await, ["ruby", "sidekiq_steps.rb"], "", &queues, 6).await;
}

#[tokio::test]
#[ignore = "needs redis-server"]
async fn many_taken_celery_tasks_are_read_once_and_too_many_give_a_lower_bound() {
    let mut server = TestServer::start().await;
    let queue = mail(QueueLibrary::Celery, None);
    let task = |queue| json!([{ "body": "x".repeat(4_000), "headers": { "eta": null } }, "", queue]).to_string();
    let tasks: Vec<_> = (0..600).map(|tag| (tag, task(["mail", "video"][tag % 2]))).collect();
    server.send(("HSET", "unacked", tasks));
    let mut reader = server.reader();
    check_scan(&mut reader, &queue, 300, 10_000).await;
    server.run("HDEL unacked 0 1 2");
    assert_eq!(jobs(&mut reader, &queue).await, 298);

    server.send(("HSET", "unacked", (1_000..11_000).map(|tag| (tag, "")).collect::<Vec<_>>()));
    server.run("RPUSH mail a b");
    assert_eq!(at_least(&mut reader, &queue, "at most 10000 are examined").await, 2);
}

#[tokio::test]
#[ignore = "needs redis-server"]
async fn a_task_that_is_too_large_to_read_gives_a_lower_bound() {
    let mut server = TestServer::start().await;
    server.send(("HSET", "unacked", "tag", "x".repeat(20 << 20)));
    server.run("RPUSH mail a b");
    assert_eq!(at_least(&mut server.reader(), &mail(QueueLibrary::Celery, None), "more than 16 MiB").await, 2);
}

#[tokio::test]
#[ignore = "needs redis-server"]
async fn many_due_sidekiq_jobs_are_read_once() {
    let mut server = TestServer::start().await;
    let queue = mail(QueueLibrary::Sidekiq, Some("shop"));
    let job =
        |id: usize| json!({ "jid": id, "queue": (["mail", "video"][id % 2]), "args": ["x".repeat(4_000)] }).to_string();
    server.send(("ZADD", "shop:retry", (0..600).map(|id| (id, job(id))).collect::<Vec<_>>()));
    let mut reader = server.reader();
    check_scan(&mut reader, &queue, 300, 10_000).await;
    server.run("ZPOPMIN shop:retry 590");
    assert_eq!(jobs(&mut reader, &queue).await, 5);

    // Current versions name the hash `work`. A dead process stays in the set after its keys have expired.
    server.run("SADD shop:processes living dead");
    server.run("HSET shop:living busy 2 beat 1.5");
    server.send(("HSET", "shop:living:work", "a", job(0), "b", job(1)));
    assert_eq!(jobs(&mut reader, &queue).await, 6);
    server.run("DEL shop:living shop:living:work");
    assert_eq!(jobs(&mut reader, &queue).await, 5);
}
