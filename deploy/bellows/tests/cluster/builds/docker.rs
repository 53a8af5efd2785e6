//! Compares the command lines for Docker with its references of `docker buildx build` and `docker image save`.

use std::os::unix::fs::PermissionsExt;

use super::*;

const MOCK: &str = r#"#!/bin/sh
PATH=/usr/bin:/bin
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
