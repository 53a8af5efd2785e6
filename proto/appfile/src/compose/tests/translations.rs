use super::{check, translate_text};

#[test]
fn services_run_as_under_docker() {
    check(
        true,
        &[
            (
                "",
                &[
                    "name: shop-web",
                    "aliases: [web]",
                    "all_ports: true",
                    "egress: true",
                    "init: false",
                    "1Ti",
                    "like_docker: {restart: on_failure}",
                    "image_volumes: {prefix: shop--web}",
                    "!no effect",
                ],
            ),
            ("entrypoint: ''\n    command: a b", &["command: [a, b]", "!args"]),
            ("stop_grace_period: 1m30s", &["stop_grace: \"90s\"", "drain_deadline: \"90s\""]),
            ("mem_limit: 32m\n    cpus: '0.05'", &["memory: \"32Mi\"", "cpu: \"50m\""]),
            ("ulimits: {nofile: {soft: '10', hard: 20}}", &["soft: 10"]),
            ("cap_drop: [ALL]\n    cap_add: [CHOWN]", &["net_raw", "!chown"]),
            ("ports: ['127.0.0.1:81:80']", &["loopback: true", "protocol: tcp"]),
            ("ports: ['443:443', '443:443/udp']", &["UDP is not supported"]),
            ("tty: true\n    privileged: false", &[":4: services.web.tty: has no effect"]),
            (
                "networks: [a]\n  db: {image: db}\nnetworks: {a: {internal: true}}",
                &["do not separate", "egress: false"],
            ),
            (
                "links: ['db:sql']\n  db: {image: postgres}",
                &["aliases: [db, sql]", "depends_on: [shop-db]", "only_started: [shop-db]"],
            ),
            (
                "restart: on-failure:3\n  b: {image: b, depends_on: {web: {condition: service_completed_successfully}}}",
                &["kind: job", "retries: 3"],
            ),
            ("build: app\n  worker: {image: web}", &["context: app", "tags: [web]", "!\nimage:"]),
            ("configs: [{source: a, mode: 0440}]\nconfigs: {a: {content: b}}", &["0440", "path: /a"]),
            ("deploy: {placement: {constraints: [node.labels.zone != a]}}", &["not_in: [a]"]),
        ],
    );
}

#[test]
fn mounts_keep_data_or_say_that_they_do_not() {
    check(
        true,
        &[
            ("volumes: ['./conf:/etc/conf/:ro']", &["from: conf", "!volumes[0]"]),
            ("volumes: ['./conf:/etc/conf']", &["from: conf", "name: shop--dir-conf", "!is read-only"]),
            ("volumes: ['./conf:/data']", &["from: conf", "name: shop--dir-conf", "!private"]),
            ("volumes: ['.:/code:ro']", &["private: true", "!each stop"]),
            ("x-bellows: {priority: 1}", &["each stop, restart and rollout deletes the files"]),
            ("volumes: ['./conf:/etc/conf']\n    scale: 2", &["is read-only", "!\nvolumes"]),
            (
                "volumes: ['./data:/a', './empty:/b', /c]",
                &["name: shop--dir-data", "name: shop--dir-empty", "name: shop--web-c"],
            ),
            ("volumes: ['./gone:/plugins']", &["name: shop--dir-gone", "entries: []"]),
            ("volumes: ['./gone:/uploads', './pg2:/var/lib/pg']", &["name: shop--dir-gone", "!\nfiles"]),
            ("volumes: ['/srv/media:/a', '/etc/localtime:/etc/localtime']", &["writable: true", "TZ"]),
            (
                "build: app\n    volumes: ['./app:/app', /app/node_modules]",
                &["shop--dir-app, on_new_image: update", "packages of the built image", "!\nfiles"],
            ),
            ("build: {context: app, target: dev}\n    volumes: ['./app:/app']", &["from: app"]),
            (
                "volumes: [/a]\n  backup: {image: b, volumes_from: [web], profiles: [b]}",
                &["shared: true", "strategy: recreate"],
            ),
            ("volumes: ['c:/c']\n  b: {image: web, volumes: ['c:/c']}\nvolumes: {c: {}}", &["assumed_shared"]),
            ("volumes: ['c:/c']\n  b: {image: web, command: cron, volumes: ['c:/c']}\nvolumes: {c: {}}", &["!assumed"]),
            ("volumes: ['c:/c']\nvolumes: {c: {}}\nname: a-b", &["name: a-b-c"]),
            ("volumes: ['b-c:/c']\nvolumes: {b-c: {}}\nname: a", &["name: a--b-c"]),
        ],
    );
}

#[test]
fn services_with_folders_within_each_other_share_the_inner_one() {
    let with = |own: &str, other: &str| format!("volumes: ['{own}']\n  other: {{image: other, volumes: ['{other}']}}");
    check(
        true,
        &[
            (&with("./big:/app", "./big/src:/srv:ro"), &["path: /app/src", "!lacks what"]),
            (&with("./big:/app", "./big/out:/out"), &["path: /app/out", "!lacks what"]),
            (&with("./big:/backup:ro", "./big/pg:/var/lib/pg"), &["path: /backup/pg", "!lacks what"]),
            (&with(".:/backup:ro", "./redis:/data"), &["path: /backup/redis", "!lacks what"]),
            (&with("./new:/backup:ro", "./new/pg:/var/lib/pg"), &["path: /backup/pg", "!lacks what"]),
            (&with("../up:/app", "../up/media:/srv:ro"), &["path: /app/media", "!lacks what"]),
            ("volumes: ['./big:/app', './big/src:/src']", &["use only that mount's path"]),
            (&with("./big:/app:ro", "./big/src:/srv:ro"), &["!\nvolumes", "!lacks what"]),
            (&with("./big:/app", "./big/src/a.js:/a.js:ro"), &["mount that folder instead"]),
        ],
    );
    let built = |other: &str| format!("build: app\n    {}", with("./app:/app", other));
    check(
        true,
        &[
            (&built("./app/media:/srv/media"), &["path: /app/media"]),
            (&built("./app/reports:/srv:ro"), &["path: /app/reports"]),
            (&built("./app/redis:/data"), &["!path: /app/redis", "mount that folder here too"]),
            (&built("./app/nginx:/etc/nginx:ro"), &["!path: /app/nginx"]),
            (&built("./app/pg:/var/lib/pg").replace("image: other", "build: big"), &["!path: /app/pg"]),
        ],
    );
}

#[test]
fn one_line_makes_a_service_elastic() {
    let with = |lines: &str| format!("x-bellows: {{policy: {{max: $MAX}}}}\n{lines}");
    check(
        true,
        &[
            (&with("    ports: ['80:3000']"), &["max: 7", "concurrency", "{port: 3000, protocol: http}", "!hostname"]),
            (&with("  nginx: {image: nginx, volumes: ['./conf:/etc/nginx']}"), &["{port: 8000, protocol: http}"]),
            (
                &with("  nginx: {image: nginx, volumes: ['./fpm.conf:/a']}"),
                &["{port: 9000, protocol: tcp}", "!as HTTP"],
            ),
            (&with("    build: app"), &["{port: 5000, protocol: http}"]),
            (&with("    command: serve -b 0.0.0.0:81\n    healthcheck: {test: 'true'}"), &["startup", "tcp: 81"]),
            (&with("    expose: [80]\n    volumes: [/a]"), &["shared: true", "assumed_shared: [/a]", "!recreate"]),
            ("build: app\n    x-bellows: {policy: {max: 2, cpu: {target: 60%}}}", &["!\nports"]),
        ],
    );
}

#[test]
fn names_in_the_extension_are_the_projects() {
    check(
        true,
        &[
            (
                "x-bellows: {depends_on: [db, other], schedule: '0 3 * * *'}\n  db: {image: db}",
                &["[shop-db, other]", "kind: job"],
            ),
            (
                "volumes: ['a:/a']\n    x-bellows: {volumes: [{name: a, size: 9Gi}]}\nvolumes: {a: {}}",
                &["9Gi", "name: shop-a"],
            ),
            (
                "environment: [A=b]\n    x-bellows: {secrets: [{name: a, env: A}]}\nsecrets: {a: {environment: TOKEN}}",
                &["name: shop-a"],
            ),
            (
                "ports: ['127.0.0.1:81:80']\n    x-bellows: {routes: [{listen: 81, path: /a}]}",
                &["loopback: true", "protocol: http"],
            ),
        ],
    );
}

#[test]
fn secrets_come_from_files_and_variables() {
    let text = "services: {web: {image: web, secrets: [a, b, c]}}\n\
        secrets: {a: {file: password.txt}, b: {environment: TOKEN}, c: {external: true}, unused: {file: absent}}";
    let secrets = translate_text(text).expect("valid").secrets;
    let values: Vec<_> = secrets.iter().map(|secret| (&*secret.name, &*secret.value)).collect();
    assert_eq!(values, [("shop-a", &b"hunter2"[..]), ("shop-b", b"hunter2")]);
}

#[test]
fn names_signals_and_optional_dependencies_work_as_under_docker() {
    check(
        true,
        &[
            ("container_name: my_web", &["my_web: self"]),
            ("scale: 2", &["web: self", "!hostname"]),
            (
                "extra_hosts: ['a.test:192.0.2.1', 'B=[::1]', 'c:host-gateway']",
                &["a.test", "192.0.2.1", "b: \"::1\"", "their node"],
            ),
            ("extra_hosts: {a: [192.0.2.1, 192.0.2.2]}", &["192.0.2.1", "only its first"]),
            ("stop_signal: SIGQUIT", &["stop_signal: QUIT"]),
            ("\nname: my_app", &["name: my-app-web", "project: my_app"]),
            ("depends_on: {b: {required: false}}\n  b: {image: b}", &["not waited for", "![shop-b]"]),
            ("depends_on: [b]\n  b: {image: b, scale: 0}", &["not waited for", "![shop-b]"]),
            ("depends_on: [b]\n  b: {image: b, x-bellows: {schedule: '0 0 1 1 *'}}", &["not waited for", "![shop-b]"]),
        ],
    );
    check(
        false,
        &[
            ("volumes: ['./flask:/app']", &["has the database flask/instance/app.db"]),
            ("scale: 0\n    x-bellows: {kind: job}", &["switch off a job"]),
        ],
    );
}

#[test]
fn a_mount_is_left_out_only_if_the_image_has_its_files() {
    check(
        true,
        &[
            ("build: big\n    volumes: ['./big/src:/app/src:ro']", &["{from: big/src, path: /app/src}"]),
            ("build: big\n    volumes: ['./big/src:/app/src']", &["from: big/src", "!on_new_image"]),
            ("volumes: ['./big/src:/site:ro']", &["image: web", "{from: big/src, path: /site}", "!build"]),
            ("build: big\n    volumes: ['./big/src:/other:ro']", &["{from: big/src, path: /other}"]),
            ("build: big\n    volumes: ['./big/models:/app/models']", &["from: big/models", "shop--dir-big-models"]),
            ("volumes: ['./big/src:/site']\n    scale: 2", &["from: big/src", "is read-only"]),
            (
                "volumes: ['./conf:/site:ro']\n    scale: 2\n  b: {image: b, volumes: ['./conf/up:/up']}",
                &["mount that folder here too"],
            ),
            (
                "volumes: ['./big:/a']\n  b: {image: b, volumes: ['./big/src:/a/src:ro', './big/new:/b:ro']}",
                &[
                    "{name: shop--dir-big-src, copy: false, path: /a/src, shared",
                    "{name: shop--dir-big-new, copy: false, path: /a/new, shared",
                    "!lacks",
                ],
            ),
            (
                "volumes: ['./conf:/a']\n  b: {image: b, scale: 2, volumes: ['./conf:/b:ro']}",
                &["{name: shop--dir-conf, copy: false, path: /b, read_only: true, shared: true}"],
            ),
            ("volumes: ['./big:/a', './big/src:/a/src']\n  b: {image: b, volumes: ['./big/src:/b:ro']}", &["!instead"]),
        ],
    );
}

#[test]
fn a_mount_of_another_service_lets_no_writer_run_twice() {
    let file = |others: &str, volume: &str| {
        let order = "deploy: {update_config: {order: start-first}}";
        format!("volumes: ['d:/data']\n    {order}\n  b: {{image: b, volumes: ['{others}']}}\nvolumes: {{d: {volume}}}")
    };
    check(
        true,
        &[
            (&file("d:/src:ro", "{}"), &["strategy: recreate", "whatever its order"]),
            (&file("d:/src", "{}"), &["whatever its order"]),
            (&file("d:/src:ro", "{x-bellows: {shared: true}}"), &["strategy: rolling", "!stops it first"]),
        ],
    );
}

#[test]
fn services_stay_with_the_data_in_folders_of_a_node() {
    check(
        true,
        &[
            ("volumes: ['/srv/a:/a:ro']", &["!node-folders"]),
            (
                "volumes: ['/srv:/a:ro']\n  b: {image: b, volumes: ['/srv/b:/b']}",
                &["web.volumes[0], services.b.volumes[0]: keeps", "!lacks", "stops it first"],
            ),
            ("volumes: ['/srv/a:/a']\n    x-bellows: {constraints: [{label: disk, in: [a]}]}", &["!node-folders"]),
        ],
    );
}

#[test]
fn only_a_plain_service_follows_docker() {
    check(
        true,
        &[
            (
                "volumes: ['a:/a']\nvolumes: {a: {x-bellows: {size: 1Gi}}, b: {x-bellows: {size: 1Gi}}}",
                &["b.x-bellows.size: has no effect", "!a.x-bellows"],
            ),
            (
                "volumes: ['a:/a', 'b:/b']\nvolumes: {a: {external: true}, b: {external: true, name: shop_b}}",
                &["labels: {external-volumes: shop-b}"],
            ),
            ("restart: 'no'", &["max_restarts: 0", "!is restarted"]),
            ("restart: unless-stopped", &["like_docker: {restart: always}"]),
            ("deploy: {restart_policy: {condition: on-failure, max_attempts: 2}}", &["max_restarts: 2"]),
            (
                "healthcheck: {interval: 2s, start_period: 1m, start_interval: 1s}",
                &["interval: \"2s\"", "start_interval: \"1s\""],
            ),
            ("healthcheck: {test: [NONE]}", &["ignore_image_check: true"]),
            ("restart: 'no'\n    scale: 2", &["whenever it exits", "one address", "!\nlike_docker", "!image_volumes"]),
            ("x-bellows: {priority: 1}", &["image_volumes", "!\nlike_docker"]),
            ("healthcheck: {test: a}\n    x-bellows: {priority: 1}", &["runs at once", "!\nlike_docker"]),
            ("restart: always\n    x-bellows: {like_docker: {}}", &["like_docker: {restart: always}"]),
            ("expose: [80]\n    x-bellows: {policy: {max: 1}}", &["image_volumes", "!\nlike_docker"]),
            (
                "volumes: [/a]\nvolumes: {web-a: {x-bellows: {size: 1Gi}}, web--b: {x-bellows: {size: 9Gi}}}",
                &["size: \"1Gi\"", "shop--web--b: \"9Gi\""],
            ),
            ("environment: {DB: 'shop-db-1:5432', V: 1.10}\n  db: {image: db}", &["PROJECT-SERVICE-1", "in quotes"]),
            ("build: app\n    volumes: ['./app:/etc/app:ro']", &["built image's files"]),
            (
                "build: {context: app, dockerfile_inline: \"FROM a\\nWORKDIR /src\\nCOPY . .\"}\n    volumes: ['./app:/etc/app:ro']",
                &["from: app"],
            ),
        ],
    );
    check(
        false,
        &[("volumes: ['./pg:/var/lib/pg']", &["named volume dir-pg", "`bellows volume fill shop--dir-pg ./pg`"])],
    );
}

#[test]
fn notes_are_merged_and_those_about_data_come_first() {
    let service =
        |number| format!("  s{number}: {{image: a, restart: always, tty: true, logging: {{driver: none}}}}\n");
    let text =
        format!("services:\n{}  db: {{image: a, volumes: ['./data:/data']}}", String::from_iter((0..50).map(service)));
    let notes = translate_text(&text).expect("valid").notes;
    let starts = [
        "services.db.volumes[0] (data is",
        "services.db: is restarted",
        "services.s0.tty, ",
        "services.s0.logging, ",
        "unlike",
    ];
    assert!(
        notes.len() == starts.len() && notes.iter().zip(starts).all(|(note, start)| note.message.starts_with(start)),
        "{notes:#?}"
    );
    assert!(notes[2].message.contains("services.s2.tty and 47 more: has no effect"), "{notes:#?}");
}

#[test]
fn a_file_name_is_one_word_in_a_suggested_command() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("compose.yaml");
    std::fs::write(folder.path().join("-a $(b)'"), "hunter2").expect("writable");
    let text = "{name: shop, services: {web: {image: web, secrets: [a]}}, secrets: {a: {file: \"-a $$(b)'\"}}}";
    std::fs::write(&path, text).expect("writable");
    let project = super::translate_files(folder.path(), &[path]).expect("valid");
    assert!(project.app_file.contains(r"bellows secret set shop-a --file='-a $(b)'\'''"), "{}", project.app_file);
}

#[test]
fn an_extended_file_is_read_once_and_includes_do_not_multiply() {
    let folder = tempfile::tempdir().expect("a folder");
    let write = |name: &str, text: String| std::fs::write(folder.path().join(name), text).expect("writable");
    let services = |line: &dyn Fn(u32) -> String| format!("services:\n{}", String::from_iter((0..300).map(line)));
    write("base.yaml", services(&|number| format!("  s{number}: {{image: a, command: {}}}\n", "x".repeat(1_000))));
    write(
        "many.yaml",
        services(&|number| format!("  s{number}: {{extends: {{file: base.yaml, service: s{number}}}}}\n")),
    );
    assert_eq!(
        super::translate_files(folder.path(), &[folder.path().join("many.yaml")]).expect("valid").apps.len(),
        300
    );

    write("9.yaml", "services: {}".to_owned());
    (0..9).for_each(|level| {
        write(&format!("{level}.yaml"), format!("include: [{}]", format!("{}.yaml, ", level + 1).repeat(9)))
    });
    let refused = super::translate_files(folder.path(), &[folder.path().join("0.yaml")]);
    assert!(super::report(&refused).contains("more than 2048 times"));
}
