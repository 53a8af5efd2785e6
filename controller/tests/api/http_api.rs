//! The HTTP API.

use bellows_proto::access::SetQuotaRequest;
use bellows_proto::types::Quota;
use serde_json::{Value, json};

use crate::support::accounts::account;
use crate::support::{TestController, within_timeout};

const WEB: &str = "{name: web, image: tiny, replicas: 1}";

struct HttpTest {
    test: TestController,
    token: String,
}

impl HttpTest {
    async fn new() -> Self {
        let test = TestController::new().await;
        test.load_image("tiny").await;
        Self { token: test.api_token(account("deployer", "shop")).await, test }
    }

    /// The path is below the tenant.
    async fn expect(&self, status: u16, line: &str, body: &str) -> Value {
        let (actual, text) = self.test.http(&self.token, &line.replacen(' ', " /api/v1/tenants/shop", 1), body).await;
        assert_eq!(actual, status, "{line}: {text}");
        serde_json::from_str(&text).expect(&text)
    }
}

#[tokio::test]
async fn an_app_is_applied_scaled_read_and_removed_at_the_expected_generation() {
    let api = HttpTest::new().await;
    assert_eq!(api.expect(200, "PUT /apps/web?expected_generation=0", WEB).await["generation"], 1);
    api.expect(409, "PUT /apps/web?expected_generation=0", WEB).await;
    api.expect(200, "PUT /apps/web/scale", r#"{"replicas": 5, "expected_generation": 1}"#).await;
    api.expect(409, "PUT /apps/web/scale?expected_generation=1", r#"{"replicas": 6}"#).await;
    let preview = api.expect(200, "PUT /apps/web?dry_run=true", WEB).await;
    assert!(preview["diff"].as_str().is_some_and(|diff| diff.contains("-replicas: 5")), "{preview}");
    let app = api.expect(200, "GET /apps/web", "").await;
    assert_eq!([&app["wanted"], &app["generation"]], [5, 2]);
    api.expect(409, "DELETE /apps/web?expected_generation=1", "").await;
    api.expect(200, "PUT /apps/web", app["file"].as_str().expect("a file")).await;
    assert_eq!(api.expect(200, "GET /apps", "").await[0]["wanted"], 5);
    api.expect(200, "DELETE /apps/web", "").await;
    assert_eq!(api.expect(404, "GET /apps/web", "").await["error"]["exit_code"], 5);
}

#[tokio::test]
async fn a_repeated_request_with_its_key_changes_nothing() {
    let api = HttpTest::new().await;
    api.expect(200, "PUT /apps/web", WEB).await;
    for (key, replicas) in [("a", 2), ("b", 3), ("a", 2)] {
        let request = api.test.http_request(&api.token, "PUT /api/v1/tenants/shop/apps/web/scale");
        let sent = request.header("Idempotency-Key", key).body(format!(r#"{{"replicas": {replicas}}}"#)).send();
        assert_eq!(sent.await.expect("answered").status(), 200);
    }
    assert_eq!(api.expect(200, "GET /apps/web", "").await["wanted"], 3);
}

#[tokio::test]
async fn mistakes_are_named_and_change_nothing() {
    let api = HttpTest::new().await;
    api.expect(200, "PUT /apps/web", WEB).await;
    let own_file = api.test.controller.credential_path().display();
    let with_file = format!("{{name: web, image: tiny, files: [{{path: /a, from: {own_file}}}]}}");
    let levels = (1..9).map(|level| format!("a{level}: &a{level} [{}]\n", format!("*a{}, ", level - 1).repeat(9)));
    let aliases = format!("a0: &a0 x\n{}", levels.collect::<String>());
    for (status, line, body, text) in [
        (400, "PUT /apps/web/scale", "", "missing field `replicas`"),
        (400, "PUT /apps/web/scale", "[0, null, null]", "a JSON object"),
        (400, "PUT /apps/web/scale", r#"{"replicas": "2"}"#, "replicas: invalid type"),
        (400, "PUT /apps/web/scale", r#"{"replicas": 2}{"replicas": 3}"#, "trailing"),
        (400, "PUT /apps/web/scale", r#"{"replicas": 2, "generation": 7}"#, "unknown field"),
        (400, "DELETE /apps/web?dry_run=true", "", "unknown field"),
        (400, "DELETE /apps/web", r#"{"expected_generation": 7}"#, "takes no body"),
        (400, "GET /apps//replicas", "", "lower-case"),
        (400, "PUT /apps/other", WEB, "the URL names other"),
        (400, "POST /apps", "{name: web, tenant: bank, image: tiny}", "the URL names shop"),
        (400, "PUT /apps/web", "name: web\nimage: tiny\nreplica: 2", r#""line":3"#),
        (400, "PUT /apps/web", "{name: web, build: {context: .}}", "files of your machine"),
        (400, "PUT /apps/web", &with_file, "files of your machine"),
        (400, "PUT /apps/web", &aliases, "too many values"),
        (400, "POST /apps/web/rollback", r#"{"revision": 0}"#, "revision: invalid value"),
        (400, "POST /apps/web/restart?expected_generation=1", "", "unknown field"),
        (404, "POST /apps/web/rollback", r#"{"revision": 9}"#, "revision"),
        (404, "POST /apps/other/restart", "", "no app"),
        (409, "POST /apps/web/promote", r#"{"full": true}"#, "not in a canary rollout"),
        (405, "POST /apps/web/scale", "", "no method POST"),
        (404, "GET /pods", "", "no such route"),
    ] {
        let error = api.expect(status, line, body).await["error"].to_string();
        assert!(error.contains(text), "{line} {body}: {error}");
    }
    assert_eq!(api.expect(200, "GET /apps/web", "").await["generation"], 1);
}

#[tokio::test]
async fn a_stream_ends_with_an_error_line_when_its_controller_stops() {
    for is_forwarded in [false, true] {
        let HttpTest { test: leader, token } = HttpTest::new().await;
        // Without a third member, the leader would lose its quorum and end the stream itself.
        let (follower, _third) = (leader.add_follower().await, leader.add_follower().await);
        let test = if is_forwarded { follower } else { leader };
        let request = test.http_request(&token, "GET /api/v1/tenants/shop/events?follow=true");
        let response = request.send().await.expect("answered");
        assert_eq!(response.status(), 200);
        test.controller.shutdown().await;
        let text = within_timeout("the end of the stream", response.text()).await.expect("a whole body");
        let last: Value = serde_json::from_str(text.lines().last().expect("a line")).expect(&text);
        assert_eq!(last["error"]["kind"], "unreachable", "forwarded: {is_forwarded}: {text}");
    }
}

#[tokio::test]
async fn a_file_without_replicas_keeps_the_scaled_number() {
    let api = HttpTest::new().await;
    api.expect(200, "PUT /apps/web", "{name: web, image: tiny}").await;
    api.expect(200, "PUT /apps/web/scale", r#"{"replicas": 3}"#).await;
    assert_eq!(api.expect(200, "PUT /apps/web?dry_run=true", "{name: web, image: tiny}").await["diff"], "");
    for (fields, wanted) in [("env: {COLOUR: red}", 3), ("replicas: 1", 1)] {
        api.expect(200, "PUT /apps/web", &format!("{{name: web, image: tiny, {fields}}}")).await;
        assert_eq!(api.expect(200, "GET /apps/web", "").await["wanted"], wanted);
    }
}

#[tokio::test]
async fn an_app_is_rolled_back_and_restarted_once_for_each_key() {
    let api = HttpTest::new().await;
    let file = async || api.expect(200, "GET /apps/web", "").await["file"].as_str().expect("a file").to_owned();
    for colour in ["red", "blue"] {
        api.expect(200, "PUT /apps/web", &format!("{{name: web, image: tiny, env: {{COLOUR: {colour}}}}}")).await;
    }
    assert_eq!(api.expect(200, "POST /apps/web/rollback", "").await["generation"], 3);
    assert!(file().await.contains("COLOUR: red"));
    api.expect(200, "POST /apps/web/rollback", r#"{"revision": 2}"#).await;
    assert!(file().await.contains("COLOUR: blue"));

    for _ in 0..2 {
        let request = api.test.http_request(&api.token, "POST /api/v1/tenants/shop/apps/web/restart");
        assert_eq!(request.header("Idempotency-Key", "a").send().await.expect("answered").status(), 200);
    }
    assert_eq!(api.expect(200, "GET /apps/web", "").await["revision"], 5);
}

#[tokio::test]
async fn a_secret_is_set_and_rolled_out_but_never_returned() {
    let api = HttpTest::new().await;
    let first = api.expect(200, "PUT /secrets/key", r#"{"value": "opensesame"}"#).await;
    api.expect(200, "PUT /apps/web", "{name: web, image: tiny, secrets: [key]}").await;
    let same = api.expect(200, "PUT /secrets/key", r#"{"base64": "b3BlbnNlc2FtZQ=="}"#).await;
    assert_eq!((&same["version"], &same["apps"]), (&first["version"], &json!(["web"])));
    assert!(!same.to_string().contains("opensesame"));

    let too_large = json!({ "value": "x".repeat((512 << 10) + 1) }).to_string();
    for (status, line, body, text) in [
        (400, "PUT /secrets/key", "{}", "either `value` or `base64`"),
        (400, "PUT /secrets/key", r#"{"value": "opensesame", "base64": "AA=="}"#, "either `value` or `base64`"),
        (400, "PUT /secrets/key", r#"{"value": ""}"#, "is empty"),
        (400, "PUT /secrets/key", r#"{"base64": "opensesame!"}"#, "`base64` is invalid"),
        (400, "PUT /secrets/key", "opensesame", "a JSON object"),
        (400, "PUT /secrets/key", &too_large, "512 KiB"),
        (400, "PUT /secrets/Key", r#"{"value": "opensesame"}"#, "lower-case"),
        (405, "GET /secrets/key", "", "no method GET"),
        (405, "DELETE /secrets/key", "", "no method DELETE"),
    ] {
        let error = api.expect(status, line, body).await["error"].to_string();
        assert!(error.contains(text) && !error.contains("opensesame"), "{line}: {error}");
    }
    assert_eq!(api.expect(200, "GET /apps/web", "").await["revision"], 1);
    api.expect(200, "PUT /secrets/key", r#"{"base64": "AP8="}"#).await;
    assert_eq!(api.expect(200, "GET /apps/web", "").await["revision"], 2);
}

#[tokio::test]
async fn the_code_tells_a_quota_from_a_conflict_also_through_a_follower() {
    let HttpTest { test: leader, token } = HttpTest::new().await;
    let set = Some(Quota { replicas: Some(2), ..Quota::default() });
    let quota = SetQuotaRequest { tenant: "shop".to_owned(), set, remove: None };
    leader.access().await.set_quota(quota).await.expect("set");
    let api = HttpTest { test: leader.add_follower().await, token };
    api.expect(200, "PUT /apps/web", WEB).await;
    for (status, line, body, code) in [
        (409, "PUT /apps/web/scale", r#"{"replicas": 3}"#, json!("quota_exceeded")),
        (409, "POST /apps", "{name: a, image: tiny}\n---\n{name: b, image: tiny}", json!("quota_exceeded")),
        (409, "PUT /apps/web/scale?expected_generation=7", r#"{"replicas": 2}"#, json!("conflict")),
        (404, "GET /apps/other", "", Value::Null),
    ] {
        let error = &api.expect(status, line, body).await["error"];
        assert_eq!(
            (&error["code"], &error["exit_code"]),
            (&code, &json!(if status == 409 { 1 } else { 5 })),
            "{error}"
        );
    }
}

#[tokio::test]
async fn a_count_is_checked_before_the_elements_are_read() {
    let api = HttpTest::new().await;
    let with_windows = |count| {
        let windows = vec![r#"{start: "0 0 30 2 *", end: "0 0 1 3 *", min: 1}"#; count].join(", ");
        format!("{{name: web, image: tiny, policy: {{max: 2, schedule: [{windows}]}}}}")
    };
    for (count, text) in [(1, "names no time that exists"), (33, "has 33 elements; use at most 32")] {
        let problems = &api.expect(400, "PUT /apps/web", &with_windows(count)).await["error"]["problems"];
        assert!(problems[0].to_string().contains(text) && problems[1].is_null(), "{problems}");
    }
}

#[tokio::test]
async fn the_largest_lists_of_ports_and_routes_are_checked() {
    let api = HttpTest::new().await;
    let with_last_host = |last: u32| {
        let ports: Vec<_> = (1..=1_024).map(|port| port.to_string()).collect();
        let routes: Vec<_> = (1..1_024).chain([last]).map(|host| format!("{{host: h{host}.test, to: 1024}}")).collect();
        format!("{{name: web, image: tiny, ports: [{}], routes: [{}]}}", ports.join(", "), routes.join(", "))
    };
    api.expect(200, "PUT /apps/web", &with_last_host(1_024)).await;
    let error = api.expect(400, "PUT /apps/web", &with_last_host(500)).await["error"].to_string();
    assert!(error.contains("routes[1023]") && error.contains("twice"), "{error}");
}
