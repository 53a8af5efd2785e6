//! `build` in app files.

use super::*;

const STACK: &str = "\
{name: web, build: ../web, min_ready: 100ms}
---
{name: worker, image: 'shop:1', build: {context: ../web/}, min_ready: 100ms}
---
{name: timer, image: 'shop:1', min_ready: 100ms, depends_on: [web]}
";

fn column(changes: &Value, name: &str) -> Vec<Value> {
    changes.as_array().expect("a list").iter().map(|change| change[name].clone()).collect()
}

#[test]
fn apply_builds_missing_images_and_all_on_request() {
    machine(&["buildah", "busybox"]);
    let project = BuildProject::new();
    project.write("web/Dockerfile", &format!("{BASE}COPY version /\nCMD [\"sleep\", \"600\"]\n"));
    project.write("web/version", "one");
    project.write("deploy/apps.yaml", STACK);
    for preview in ["diff -f deploy", "apply -f deploy --dry-run --build"] {
        assert!(field(&project.json(preview)[0], "diff").contains("not built yet"));
    }
    assert!(!project.path("storage").exists(), "a preview runs no builder");

    let output = project.run("apply -f deploy --wait");
    let first = json_of(&output);
    assert_eq!(text(&output.stderr).matches("with buildah").count(), 1);
    let digest = &project.json("image inspect _built/default/web")["digest"];
    assert_eq!(column(&first, "image_digest"), vec![digest.clone(); 3]);
    let repeated = project.json("apply -f deploy --build --pull");
    assert_eq!(column(&repeated, "changed"), [false; 3]);
    assert!(!repeated.to_string().contains("not pulled"), "{repeated}");

    project.write("web/version", "two");
    project.json("diff -f deploy --exit-code");
    assert_eq!(column(&project.json("apply -f deploy"), "changed"), [false; 3]);
    project
        .write("broken.yaml", r#"{name: broken, build: {context: web, dockerfile_inline: "FROM shop:1\nRUN exit 7"}}"#);
    assert_fails(&project.run("apply -f deploy -f broken.yaml --build"), "exit status 7");
    project.json("diff -f deploy --exit-code");

    assert_eq!(column(&project.json("apply -f deploy --build --wait"), "changed"), [true; 3]);
    assert_eq!(project.shell("timer", "cat /version"), "two");
    project.json("rollback web --wait");
    assert_eq!(project.shell("web", "cat /version"), "one");
    assert_eq!(column(&project.json("apply -f deploy"), "changed"), [false; 3]);
    for command in ["apply -f deploy --build --dry-run", "apply -f deploy --build"] {
        assert_eq!(column(&project.json(command), "changed"), [true, false, false]);
    }
    project.end();
}

#[test]
fn a_dry_run_measures_a_build_against_the_disk_quota() {
    machine(&["buildah", "busybox"]);
    let project = BuildProject::new();
    project.write("web/Dockerfile", BASE);
    project.write("web.yaml", "{name: web, build: web, resources: {log: 64Ki}, logs: {max_size: 1Mi}}");
    project.json("quota set default --disk=64Ki");
    assert_fails(&project.run("apply -f web.yaml --dry-run"), "with this image, tenant default would have");

    project.json("quota set default --disk=1Gi");
    project.json("apply -f web.yaml --dry-run");
    assert!(!project.json("image ls").to_string().contains("_built"));
    project.end();
}

#[test]
fn wrong_inputs_are_named_before_any_build_runs() {
    machine(&["buildah", "busybox"]);
    let project = BuildProject::new();
    project.write("web/Dockerfile", BASE);
    for (build, message) in [
        ("absent", "cannot read the build context absent"),
        ("web/Dockerfile", "is not a folder"),
        (".", "there is no Dockerfile in"),
        ("{context: web, dockerfile: Other}", "cannot read the Dockerfile"),
        ("{context: web, secrets: [{id: a, env: NOT_SET}]}", "the variable NOT_SET"),
        ("{context: web, secrets: [{id: 'a,b', env: PATH}]}", "has a comma"),
    ] {
        project.write("apps.yaml", &format!("{{name: good, build: web}}\n---\n{{name: bad, build: {build}}}"));
        assert_fails(&project.run("apply -f apps.yaml"), message);
    }
    assert!(!project.path("storage").exists());
    let without_builder = project.command("image build -t web web").env("PATH", project.path("web")).output();
    assert_fails(&without_builder.expect("it was built"), "apt install buildah");
    project.end();
}

#[test]
fn a_dry_run_refuses_the_volume_of_a_dockerfile_for_several_replicas() {
    machine(&[]);
    let project = BuildProject::new();
    project.write("web/Dockerfile", "FROM scratch\nVOLUME /data\n");
    project.write("web.yaml", "{name: web, build: web, replicas: 2}");
    assert_fails(&project.run("apply -f web.yaml --dry-run"), "disposable: [/data]");
    project.cluster.end();
}
