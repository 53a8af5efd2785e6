use super::{check, report, translate_text};

#[test]
fn needs_that_cannot_be_met_are_named() {
    check(
        false,
        &[
            ("ports: ['51820:51820/udp']", &["compose.yaml:4: services.web.ports[0]: UDP"]),
            ("ports: ['53:53', '53:53/udp']", &["UDP"]),
            ("ports: ['192.0.2.1:80:80']", &["all addresses"]),
            ("privileged: true\n    devices: [/dev/dri]", &[":4: services.web.privileged", ":5: services.web.devices"]),
            ("network_mode: host", &["node's network"]),
            ("cap_add: [NET_ADMIN]", &["NET_ADMIN"]),
            ("volumes: ['/var/run/docker.sock:/var/run/docker.sock']", &["Docker socket"]),
            ("volumes: ['./pg:/var/lib/postgresql/data']", &["pg has data"]),
            ("volumes: ['./conf:/var/lib/influxdb']", &["conf has data"]),
            ("volumes: ['./conf:/data']\n    scale: 2", &["conf has data"]),
            (
                "volumes: ['./conf:/code:ro']\n    secrets: [a]\nsecrets: {a: {file: conf/site.conf}}",
                &["the project's secrets"],
            ),
            ("build: app\n    volumes: ['./app:/app']\n    scale: 2", &["would be lost"]),
            ("build: app\n    volumes: ['./app:/app']\n    x-bellows: {schedule: '0 3 * * *'}", &["would be lost"]),
        ],
    );
}

#[test]
fn mistakes_are_reported_at_their_line() {
    check(
        false,
        &[
            ("enviroment: {}", &[":4:", "did you mean \"environment\""]),
            ("x-bellow: {}", &["did you mean \"x-bellows\""]),
            ("deploy:\n      replica: 2", &[":5:", "did you mean \"replicas\""]),
            ("policy: {max: 2}", &["move it into"]),
            ("x-bellows:\n      priority: high", &[":5: services.web.x-bellows.priority: expected"]),
            ("x-bellows: {policy: {max: 2}}", &["expose"]),
            ("tmpfs: /proc/x", &[":4:", "/proc"]),
            ("ports: ['80:70000']", &["1 to 65535"]),
            ("volumes: ['./nginx.conf:/etc/nginx.conf']", &["does not exist"]),
            ("volumes: ['a_b:/a', 'a-b:/b']\nvolumes: {a_b: {}, a-b: {}}", &["would both have"]),
            ("volumes: ['data:/a']", &["not declared"]),
            ("user: ${WHO:?name one}", &[":4:", "WHO needs a value"]),
            ("user: ${WHO", &["without `}`"]),
            ("env_file: broken.env", &["broken.env:2:"]),
            ("secrets: [a]\nsecrets: {a: {environment: $TOKEN}}", &["not set"]),
            ("depends_on: [db]\n  db: {image: db, depends_on: [web]}", &["cycle"]),
            ("depends_on: [db]\n  db: {image: db, profiles: [a]}", &["--profile"]),
        ],
    );
}

#[test]
fn expansion_is_bounded() {
    let nested = format!("user: {}{}", "${A:-".repeat(99), "}".repeat(99));
    check(false, &[("extends: web", &["itself"]), ("\ninclude: [loop.yaml]", &["itself"]), (&nested, &["too deeply"])]);
    let levels = (1..30).map(|level| format!("x-{level}: &a{level} [*a{0}, *a{0}]\n", level - 1));
    let text = format!("x-0: &a0 {}\n{}services: {{a: {{image: a}}}}", "a".repeat(20_000), levels.collect::<String>());
    let result = translate_text(&text);
    assert!(result.is_err(), "{}", report(&result));
}
