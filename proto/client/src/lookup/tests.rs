use std::sync::mpsc::{SyncSender, sync_channel};

use futures_util::FutureExt;

use super::*;

const HOST: &str = "registry.test";
const ALL_SLOW: Duration = Duration::ZERO;
const NONE_SLOW: Duration = Duration::MAX;

fn address(last: u8) -> Vec<SocketAddr> {
    vec![SocketAddr::from(([192, 0, 2, last], 0))]
}

/// Returns a resolver whose lookups each wait for one message. `None` is a failure.
fn resolver(slow_after: Duration) -> (HostResolver, SyncSender<Option<u8>>) {
    let (answers, received) = sync_channel::<Option<u8>>(4);
    let received = Mutex::new(received);
    let query = move |_: &str| {
        let answer = received.lock().expect("no panic").recv().map_err(io::Error::other)?;
        answer.map(address).ok_or_else(|| io::Error::other("no such name"))
    };
    (HostResolver::new(Arc::new(query), slow_after), answers)
}

/// Makes attempts that time out unless the addresses are known at once. Returns the result and the number of attempts.
async fn attempts(slow_after: Duration, answer: Option<u8>) -> (Result<Option<Vec<SocketAddr>>, String>, usize) {
    let (resolver, answers) = resolver(slow_after);
    let mut count = 0;
    let result = retry_after_slow_lookup(|| {
        count += 1;
        async {
            let found = resolver.look_up(HOST).now_or_never().and_then(Result::ok);
            answers.send(answer).expect("the resolver exists");
            found.ok_or("timed out")
        }
    })
    .await;
    (result.map(Result::ok).map_err(|error| bellows_types::error_chain(&error)), count)
}

#[tokio::test]
async fn only_a_slow_lookup_that_succeeds_causes_another_attempt() {
    assert_eq!(attempts(ALL_SLOW, Some(1)).await, (Ok(Some(address(1))), 2));
    assert_eq!(attempts(ALL_SLOW, None).await, (Err(format!("cannot look up {HOST}: no such name")), 1));
    assert_eq!(attempts(NONE_SLOW, Some(1)).await, (Ok(None), 1));
}

#[tokio::test]
async fn a_fast_result_is_not_remembered() {
    let (resolver, answers) = resolver(NONE_SLOW);
    for last in [1, 2] {
        answers.send(Some(last)).expect("the resolver exists");
        assert_eq!(resolver.look_up(HOST).await.ok(), Some(address(last)));
    }
}

#[tokio::test]
async fn a_slow_result_is_renewed_by_one_lookup_and_dropped_when_that_fails() {
    let (resolver, answers) = resolver(ALL_SLOW);
    answers.send(Some(1)).expect("the resolver exists");
    resolver.look_up(HOST).await.expect("it is found");
    assert_eq!(resolver.remembered("other.test", Instant::now()), None);

    for (known, next) in [(1, Some(2)), (2, None)] {
        for _ in 0..3 {
            assert_eq!(resolver.look_up(HOST).await.ok(), Some(address(known)));
        }
        let renewal = resolver.hosts().running[HOST].clone();
        answers.send(next).expect("the resolver exists");
        renewal.finished().await;
        assert_eq!(resolver.remembered(HOST, Instant::now()), next.map(address));
    }
}

#[tokio::test]
async fn a_slow_result_expires() {
    let (resolver, answers) = resolver(ALL_SLOW);
    answers.send(Some(1)).expect("the resolver exists");
    resolver.look_up(HOST).await.expect("it is found");
    assert_eq!(resolver.remembered(HOST, Instant::now()), Some(address(1)));
    assert_eq!(resolver.remembered(HOST, Instant::now() + REMEMBER_FOR), None);
}
