//! Builds, loads and pulls images for two architectures. The nodes are amd64; the tests in `simulations/vm` have an Arm node.

use super::*;

/// Needs no emulation, and has a file that differs between the architectures.
const DOCKERFILE: &str = "FROM scratch\nCOPY busybox /bin/\nARG TARGETARCH\nCOPY $TARGETARCH /architecture\n";

fn add_sources(project: &BuildProject) {
    project.write("web/Dockerfile", DOCKERFILE);
    ["amd64", "arm64"].into_iter().for_each(|name| project.write(&format!("web/{name}"), name));
}

fn sleeper(name: &str, image: &str) -> String {
    app(name, "[/bin/busybox, sleep, '1000']", "").replace("image: busybox", &format!("image: {image}"))
}

/// Returns which of its manifests a node runs for an image.
fn architecture_in_replica(project: &BuildProject, name: &str, image: &str) -> String {
    let cli = &project.cluster.dev.cli;
    cli.apply(&sleeper(name, image), &["--wait"]);
    let output = cli.exec(name, &["/bin/busybox", "cat", "/architecture"]);
    cli.json(&["rm", name, "--wait"]);
    text(&output.stdout)
}

fn architectures(project: &BuildProject, image: &str) -> Vec<String> {
    let details = project.json(&format!("image inspect {image}"));
    details["manifests"].as_object().expect("an object").keys().cloned().collect()
}

#[test]
fn a_build_is_for_the_nodes_unless_the_user_chooses() {
    machine(&["busybox", "buildah"]);
    let project = BuildProject::new();
    add_sources(&project);
    assert_eq!(project.json("image build --builder buildah -t own web")["architectures"], json!(["amd64"]));
    let both = project.json("image build --builder buildah --platform linux/arm64,linux/amd64 -t both web");
    assert_eq!(both["architectures"], json!(["amd64", "arm64"]));
    assert_eq!(architecture_in_replica(&project, "both", "both"), "amd64");

    project.json("image build --builder buildah --platform linux/arm64 -t arm:1 web");
    let cli = &project.cluster.dev.cli;
    cli.apply(&sleeper("arm", "arm:1"), &[]);
    eventually(|| {
        let explained = cli.json(&["explain", "arm"]).to_string();
        explained.contains("amd64, which image arm:1 lacks").then_some(()).ok_or(explained)
    });
    cli.json(&["rm", "arm", "--wait"]);
    project.end();
}

#[test]
fn an_index_of_a_registry_or_a_file_keeps_both_architectures() {
    machine(&[&TOOLS[..], &["buildah"]].concat());
    let (project, registry) = (BuildProject::new(), TestRegistry::plain());
    add_sources(&project);
    let buildah = |line: &str| {
        let mut command = Command::new("buildah");
        command.args(line.split(' ')).current_dir(&project.folder).envs(project.builder_environment());
        let output = command.output().expect("it is installed");
        assert!(output.status.success(), "{line}: {}", text(&output.stderr));
    };
    let pulled = format!("{}/web:1", registry.host);
    // The first entry is not the nodes'.
    buildah("build --platform linux/arm64 --no-cache --manifest both web");
    buildah("build --platform linux/amd64 --no-cache --manifest both web");
    buildah(&format!("manifest push --all --tls-verify=false both docker://{pulled}"));
    buildah("manifest push --all both oci-archive:both.tar");

    project.json(&format!("registry set {} --plain-http", registry.host));
    assert_eq!(architecture_in_replica(&project, "pulled", &pulled), "amd64");
    assert_eq!(architectures(&project, &pulled), ["amd64", "arm64"]);
    let for_arm = field(&project.json(&format!("image inspect {pulled}"))["manifests"], "arm64");
    assert_eq!(registry.downloads(&for_arm), 0, "a registry counts each manifest as a pull");

    project.json("image load both.tar --name loaded");
    assert_eq!(architectures(&project, "loaded"), ["amd64", "arm64"]);
    assert_eq!(architecture_in_replica(&project, "loaded", "loaded"), "amd64");

    buildah("build --platform linux/arm64 --no-cache --tag arm web");
    buildah("push arm oci-archive:arm.tar");
    let mut load = project.cluster.dev.cli.command_for_tables(&["image", "load", "--name", "loaded"]);
    let output = load.arg(project.path("arm.tar")).output().expect("the executable was built");
    assert!(text(&output.stderr).contains("loaded lacks amd64"), "{output:?}");
    project.end();
}
