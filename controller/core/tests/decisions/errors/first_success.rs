//! While an app has requests, its new revision passes only after a success.

use bellows_types::app::Protocol;

use super::*;

const SECOND: Millis = Millis(1_000);

#[track_caller]
fn assert_waits(cluster: &TestCluster, text: &str) {
    assert!(matches!(settled(cluster), Settled::NotYet(why) if why.contains(text)), "{:?}", settled(cluster));
    assert_eq!(counts(cluster), [4, 1]);
}

fn set_open_requests(cluster: &mut TestCluster, image: &str, requests: u32) {
    cluster.set_in_flight(requests, |replica| replica.report.digest == digest(image));
}

#[test]
fn a_revision_waits_while_both_fail_and_is_judged_when_the_previous_one_recovers() {
    for (failing, expected) in [("new", [4, 0]), ("none", [0, 4])] {
        let mut cluster = release(web("new"));
        for second in 0..120 {
            report(&mut cluster, "old", 50, 50);
            if second > 6 {
                report(&mut cluster, "new", 10, 10);
            }
            cluster.run(SECOND);
        }
        assert_waits(&cluster, "waits for a request that succeeds");
        serve(&mut cluster, 40, failing);
        assert_eq!(counts(&cluster), expected);
    }
}

#[test]
fn a_revision_that_gets_none_of_the_requests_passes_only_when_they_end() {
    let mut cluster = release(web("new"));
    serve_except(&mut cluster, 60, "none", "new");
    cluster.elect_leader();
    serve_except(&mut cluster, 60, "none", "new");
    assert_waits(&cluster, "`stop_on_errors: false`");
    cluster.run(Millis(35_000));
    assert_eq!(counts(&cluster), [0, 4]);
}

#[test]
fn requests_that_ended_with_the_apply_delay_a_release_by_seconds() {
    let mut cluster = release(web("new"));
    cluster.run(Millis(13_000));
    assert_eq!(counts(&cluster), [0, 4]);
}

#[test]
fn a_revision_that_hangs_never_passes_and_is_stopped_unless_the_previous_one_hangs_too() {
    for (in_new, in_old, is_stopped) in [(1, 0, false), (3, 0, true), (3, 100, false)] {
        let mut cluster = release(web("new"));
        serve_except(&mut cluster, 7, "none", "new");
        set_open_requests(&mut cluster, "new", in_new);
        set_open_requests(&mut cluster, "old", in_old);
        cluster.run(Millis(50_000));
        if is_stopped {
            assert!(matches!(settled(&cluster), Settled::Failed(why) if why.contains("answered no request within 30")));
        } else {
            assert_waits(&cluster, "waits for a request that succeeds");
        }
    }
}

#[test]
fn a_canary_has_the_full_time_for_requests_that_come_late() {
    let mut cluster = release(with_steps(web("new"), &[(50, Some(10_000))]));
    serve_except(&mut cluster, 60, "none", "new");
    set_open_requests(&mut cluster, "new", 3);
    serve_except(&mut cluster, 20, "none", "new");
    assert_waits(&cluster, "until one has succeeded, or until `bellows promote web`");
    set_open_requests(&mut cluster, "new", 0);
    serve(&mut cluster, 10, "none");
    assert_eq!(counts(&cluster), [0, 4]);
}

#[test]
fn a_revision_with_another_port_or_protocol_gets_no_requests_in_its_test() {
    for (port, protocol) in [(81, Protocol::Http), (80, Protocol::Http2)] {
        for mut next in [web("new"), with_steps(web("new"), &[(500, None)])] {
            let mut cluster = release(web("old"));
            next.template.network.ports[0].port = port;
            next.template.network.ports[0].protocol = protocol;
            cluster.accept(apply(next));
            serve(&mut cluster, 10, "new");
            assert_eq!(counts(&cluster), [0, 4]);
        }
    }
}

#[test]
fn a_response_that_breaks_off_is_no_success() {
    let mut cluster = release(web("new"));
    serve_except(&mut cluster, 7, "none", "new");
    report(&mut cluster, "new", 1, 0);
    report(&mut cluster, "new", 0, 1);
    serve_except(&mut cluster, 60, "none", "new");
    assert_waits(&cluster, "it fails 100 %");
}
