//! Compares the command lines for Docker with its references of `docker buildx build` and `docker image save`.

use std::os::unix::fs::PermissionsExt;

use super::*;

const MOCK: &str = r#"#!/bin/sh
PATH=/usr/bin:/bin
case $1 in
    --version) echo "Docker version 26.1.3, build 26.1.3-0ubuntu1" && exit ;;
    version) exit ;;
    buildx) exec test -e plugin ;;
esac
[ "$DOCKER_BUILDKIT" = 1 ] || [ "$1" != build ] || ! grep -q -- --link web/Dockerfile || exit 1
echo "progress of the builder"
echo "$*" | sed "s|$TMPDIR/[^/]*|TMP|g; s|$PWD|PROJECT|g" >> calls
for word; do
    case $word in
        --iidfile=*) printf sha256:0123 > "${word#*=}" ;;
        --output=*) skopeo --insecure-policy copy "oci:$LAYOUT" "docker-archive:${word#*=}" ;;
    esac
done
"#;

#[test]
fn docker_builds_if_it_is_the_only_builder() {
    machine(&["busybox", "skopeo"]);
    let project = BuildProject::new();
    project.write("bin/docker", MOCK);
    fs::set_permissions(project.path("bin/docker"), fs::Permissions::from_mode(0o755)).expect("it is ours");
    project.write("web/Dockerfile", BASE);
    let mut build = project.command(
        "image build -t web:1 --pull --no-cache --target=--push --build-arg WORD --build-arg NOT_SET --label a=b \
         --build-context more=bin --secret id=key,env=WORD --network none -q web",
    );
    build.env("PATH", project.path("bin")).env("WORD", "one").env("LAYOUT", images::busybox(project.folder.path()));
    assert_eq!(json_of(&build.output().expect("it was built"))["names"], json!(["web:1"]));
    assert_eq!(
        fs::read_to_string(project.path("calls")).expect("the mock has run"),
        "build --pull --file=PROJECT/web/Dockerfile --iidfile=TMP/0.id --tag=web:1 --build-arg=WORD=one --label=a=b \
         --target=--push --build-context=more=PROJECT/bin --secret=id=key,env=WORD --no-cache --network=none --quiet \
         -- PROJECT/web\n\
         save --output=TMP/image -- sha256:0123\n"
    );
    project.end();
}

/// Refuses the flags that the buildah of Ubuntu 22.04 lacks.
const OLD_BUILDAH: &str = r#"#!/bin/sh
for word; do
    case $word in
        --version) echo "buildah version 1.23.1 (image-spec 1.0.1, runtime-spec 1.0.2-dev)" && exit ;;
        --pull=true | --pull=false) ;;
        --pull=* | --compression-format* | --cgroup-manager*) exit 125 ;;
    esac
done
exec /usr/bin/buildah "$@"
"#;

#[test]
fn an_old_buildah_builds_and_a_dockerfile_that_needs_buildkit_gets_it_or_a_hint() {
    machine(&["busybox", "buildah", "skopeo"]);
    let project = BuildProject::new();
    for (name, script) in [("bin/docker", MOCK), ("bin/buildah", OLD_BUILDAH)] {
        project.write(name, script);
        fs::set_permissions(project.path(name), fs::Permissions::from_mode(0o755)).expect("it is ours");
    }
    let path = format!("{}:{}", project.path("bin").display(), std::env::var("PATH").expect("it is set"));
    let layout = images::busybox(project.folder.path());
    let build = |flags: &str| {
        let mut command = project.command(&format!("image build -t web:1 {flags}"));
        command.env("PATH", &path).env("LAYOUT", &layout).output().expect("it was built")
    };
    project.write("web/Dockerfile", "FROM scratch\nCOPY busybox /\n");
    json_of(&build("web"));

    project.write("web/Dockerfile", "FROM scratch\nCOPY --link --parents busybox /\n");
    for flags in ["web", "--builder docker web"] {
        assert_fails(&build(flags), "apt install docker.io docker-buildx");
    }
    project.write("plugin", "");
    json_of(&build("web"));
    project.end();
}
