use super::compute::DEFAULT_PATH;
use super::*;
use crate::spec::{ContainerId, ContainerSpec};

fn plan_with(change: impl FnOnce(&mut ContainerSpec)) -> LaunchPlan {
    plan_in(false, change)
}

fn plan_in(bare: bool, change: impl FnOnce(&mut ContainerSpec)) -> LaunchPlan {
    let id = ContainerId::new("web-1").expect("an id");
    let mut spec = ContainerSpec::new(id, "/img", &["app", "-x"]);
    change(&mut spec);
    let present = vec![c"proc/keys", c"proc/sys", c"sys/firmware"];
    let node = NodeParameters {
        address: Ipv4Addr::new(10, 1, 0, 5),
        nameservers: vec![IpAddr::from([9, 9, 9, 9])],
        present,
        visible_controllers: Vec::new(),
        has_ipv6: true,
        can_expose_outputs: true,
        max_open_files: 4096,
        bare,
        mounts: Default::default(),
        search_domain: Default::default(),
    };
    plan(&spec, &node)
}

fn position(steps: &[ChildStep], which: impl Fn(&ChildStep) -> bool) -> usize {
    steps.iter().position(which).expect("the step is in the plan")
}

#[test]
fn privileged_steps_precede_the_drop_of_capabilities() {
    let steps = plan_with(|_| {}).child;
    let capabilities = position(&steps, |s| matches!(s, ChildStep::Capabilities(_)));
    let privileged = |s: &ChildStep| {
        !matches!(
            s,
            ChildStep::Capabilities(_)
                | ChildStep::NoNewPrivileges
                | ChildStep::InstallFilter
                | ChildStep::StartProgram
                | ChildStep::BecomeInit
        )
    };
    assert!(steps[..capabilities].iter().all(privileged));
    assert_eq!(
        steps[capabilities + 1..],
        [ChildStep::NoNewPrivileges, ChildStep::InstallFilter, ChildStep::StartProgram, ChildStep::BecomeInit]
    );
}

#[test]
fn proc_is_mounted_before_the_host_is_dropped_and_cgroups_joined_before_their_namespace() {
    let steps = plan_with(|_| {}).child;
    let proc = position(&steps, |s| matches!(s, ChildStep::Mount { kind, .. } if *kind == c"proc"));
    assert!(proc < position(&steps, |s| *s == ChildStep::UnmountHost));
    assert!(
        position(&steps, |s| *s == ChildStep::AwaitLauncher) < position(&steps, |s| *s == ChildStep::CgroupNamespace)
    );
    let cgroups = position(&steps, |s| matches!(s, ChildStep::MountCgroups(_)));
    assert!(position(&steps, |s| *s == ChildStep::CgroupNamespace) < cgroups, "the host's cgroups stay hidden");
}

#[test]
fn a_bare_namespace_has_no_host_tree_to_drop() {
    let plan = plan_in(true, |_| {});
    assert_eq!(plan.host.last(), Some(&HostStep::MountProc));
    let steps = plan.child;
    assert!(position(&steps, |s| *s == ChildStep::AwaitLauncher) < position(&steps, |s| *s == ChildStep::AttachRoot));
    let of_the_host = |s: &ChildStep| {
        matches!(s, ChildStep::PivotRoot | ChildStep::UnmountHost)
            || matches!(s, ChildStep::Mount { kind, .. } if *kind == c"proc")
    };
    assert!(!steps.iter().any(of_the_host));
    let root = position(&steps, |s| *s == ChildStep::ChangeRoot);
    assert!(position(&steps, |s| matches!(s, ChildStep::MakeReadOnly(_))) < root);
    assert!(root < position(&steps, |s| *s == ChildStep::BecomeRoot));
}

#[test]
fn only_existing_paths_are_hidden() {
    let steps = plan_with(|_| {}).child;
    let hidden: Vec<_> = steps
        .iter()
        .filter(|s| matches!(s, ChildStep::HideFile(_) | ChildStep::HideDirectory(_) | ChildStep::MakeReadOnly(_)))
        .collect();
    assert_eq!(
        hidden,
        [
            &ChildStep::HideFile(c"proc/keys"),
            &ChildStep::HideDirectory(c"sys/firmware"),
            &ChildStep::MakeReadOnly(c"proc/sys")
        ]
    );
}

#[test]
fn a_program_without_a_slash_is_searched_in_path() {
    let plan = plan_with(|s| s.env = vec!["PATH=/a::/b".into(), "HOSTNAME=mine".into()]);
    let Some(ProgramStep::Execute { candidates, args, env }) = plan.program.last() else {
        panic!("execution comes last")
    };
    assert_eq!(candidates, &[c"/a/app".to_owned(), c"./app".to_owned(), c"/b/app".to_owned()]);
    assert_eq!(args, &[c"app".to_owned(), c"-x".to_owned()]);
    assert_eq!(env, &[c"PATH=/a::/b".to_owned(), c"HOSTNAME=mine".to_owned()]);
}

#[test]
fn path_and_hostname_are_added_when_missing() {
    let plan = plan_with(|s| s.env = vec!["PATHS=x".into()]);
    let Some(ProgramStep::Execute { env, .. }) = plan.program.last() else { panic!("execution comes last") };
    let output: Vec<_> = env.iter().map(|e| e.to_str().expect("text")).collect();
    assert_eq!(output, ["PATHS=x", &format!("PATH={DEFAULT_PATH}"), "HOSTNAME=web-1"]);
}

#[test]
fn groups_are_set_before_the_user() {
    let plan = plan_with(|s| s.user = crate::spec::User { uid: 33, gid: 44, groups: vec![5] });
    assert_eq!(plan.program[2..5], [ProgramStep::Groups(vec![5]), ProgramStep::Group(44), ProgramStep::User(33)]);
}

#[test]
fn another_program_has_the_limits_of_the_first() {
    let plan = plan_with(|s| s.user = crate::spec::User { uid: 33, gid: 44, groups: vec![5] });
    let steps = exec_steps(&plan, true);
    let bounds: Vec<_> = steps.iter().filter(|s| matches!(s, EnterStep::Child(_))).collect();
    let app = |kind: fn(&ChildStep) -> bool| plan.child.iter().filter(|s| kind(s)).count();
    assert_eq!(app(|s| matches!(s, ChildStep::SetLimit { .. })) + 3, bounds.len());
    let index_of = |wanted: &EnterStep| steps.iter().position(|s| s == wanted).expect("the step is there");
    assert_eq!(steps[0], EnterStep::ConnectStdio, "descriptors are closed before any path is followed");
    assert!(index_of(&EnterStep::SetTerminal) > index_of(&EnterStep::Program(ProgramStep::StartSession)));
    let user = index_of(&EnterStep::Program(ProgramStep::User(33)));
    assert!(index_of(&EnterStep::Child(ChildStep::InstallFilter)) < user);
    assert!(index_of(&EnterStep::DieWithSupervisor) > user, "the kernel clears it when the user changes");
    assert!(matches!(steps.last(), Some(EnterStep::Program(ProgramStep::Execute { .. }))));
    assert!(!exec_steps(&plan, false).contains(&EnterStep::SetTerminal));
}

#[test]
fn etc_files_are_written_before_the_overlay() {
    let plan = plan_with(|s| s.hostname = "web".into());
    let root = plan.host.iter().position(|s| *s == HostStep::Overlay).expect("a root");
    let files: Vec<_> = plan.host[..root].iter().filter(|s| matches!(s, HostStep::EtcFile { .. })).collect();
    assert_eq!(files.len(), 3);
    let content = b"127.0.0.1\tlocalhost\n::1\tlocalhost\n10.1.0.5\tweb\n".to_vec();
    let hosts = HostStep::EtcFile { name: c"hosts", content };
    assert_eq!(files[0], &hosts);
}
