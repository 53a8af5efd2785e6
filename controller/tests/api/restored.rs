//! Controllers whose state directory was restored from a backup.

use bellows_proto::node::to_agent::Body;
use bellows_proto::node::{Greeting, Refusal};

use crate::support::{Joined, TestController, first_response, open_message_after};

/// Connects as an agent that has obeyed an earlier leader, again after each temporary refusal.
async fn greeting(test: &TestController, joined: &Joined, obeyed: &Greeting) -> Greeting {
    loop {
        let open = open_message_after(&joined.machine, obeyed.fence.unwrap_or_default(), obeyed.leadership);
        match first_response(test, joined, vec![open]).await {
            Some(Body::Greeting(greeting)) => return greeting,
            Some(Body::Refusal(Refusal { retry: true, .. })) => {}
            other => panic!("no greeting but {other:?}"),
        }
    }
}

fn fence(greeting: &Greeting) -> (u64, u64) {
    let fence = greeting.fence.expect("a fence");
    (fence.incarnation, fence.term)
}

#[tokio::test]
async fn each_restored_backup_starts_a_new_incarnation() {
    let test = TestController::new().await;
    let joined = test.join("node-a").await;
    let backup = test.path().join("backup");
    let mut test = test.backed_up(&backup).await;
    let mut last = greeting(&test, &joined, &Greeting::default()).await;
    assert_eq!(fence(&last).0, 1, "a restart is no restore");
    for _ in 0..2 {
        test = test.restored_from(&backup).await;
        let restored = greeting(&test, &joined, &last).await;
        assert!(fence(&restored).0 > fence(&last).0, "{restored:?} after {last:?}");
        test = test.killed_and_restarted().await;
        last = greeting(&test, &joined, &restored).await;
        assert_eq!(fence(&last).0, fence(&restored).0, "a restart is no restore");
    }
    test.controller.shutdown().await;
}

/// As with a restored disk image, whose files look like the original ones.
#[tokio::test]
async fn agents_detect_what_the_files_do_not_show() {
    let test = TestController::new().await;
    let joined = test.join("node-a").await;
    let first = greeting(&test, &joined, &Greeting::default()).await;
    let other = Greeting { leadership: first.leadership ^ 1, ..first.clone() };
    let second = greeting(&test, &joined, &other).await;
    assert!(fence(&second) > fence(&first), "another leader had the same fence");
    let third = greeting(&test, &joined, &second).await;
    assert_eq!(fence(&third), fence(&second));
    test.controller.shutdown().await;
}
