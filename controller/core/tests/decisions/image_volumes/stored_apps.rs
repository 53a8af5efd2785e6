//! An app that an earlier release has stored gets its volumes without losing a file.

use bellows_types::Permille;
use bellows_types::app::canary::CanaryStep;

use super::*;

#[test]
fn a_stored_app_gets_its_volume_from_its_replica_when_that_has_stopped() {
    let mut cluster = before_the_upgrade();
    deploy(&mut cluster, apply(app("wiki", 1).with_image("wiki:1")));
    deploy(&mut cluster, apply(app("wiki", 1)));
    let unchanged = cluster.request(with_folders(app("wiki", 1), &["/data"]));
    assert!(matches!(unchanged, Some(Outcome::App { changed: false, .. })), "{unchanged:?}");
    refuse(&mut cluster, with_folders(app("wiki", 1).with_image("wiki:3"), &["/data"]), "finish the upgrade");
    let running = cluster.running(cluster.app("wiki"));
    let home = cluster.core.view().locate(running[0]).expect("it runs").1;

    cluster.accept(Request::RaiseFeatureLevel { offered: LATEST });
    complete(&mut cluster, "wiki");
    deploy(&mut cluster, with_folders(app("wiki", 1), &["/data"]));
    assert_eq!((cluster.running(cluster.app("wiki")), cluster.tasks.len()), (running.clone(), 0));
    assert_eq!(cluster.core.view().settled(cluster.app("wiki"), cluster.generation("wiki")), Settled::Yes);

    deploy(&mut cluster, revise("wiki", Some(1)));
    assert_eq!(volumes(&cluster, "wiki"), ["wiki--data:/data"]);
    let id = *cluster.tasks.keys().next().expect("the copy");
    cluster.tasks.clear();
    cluster.step(Input::TaskEnded { id, result: TaskResult::Failed("the disk is full".to_owned()) });
    cluster.elect_leader();
    cluster.run(A_WHILE);
    assert_eq!(cluster.running(cluster.app("wiki")), [], "the successor waits");
    assert!(cluster.agents[&home].replicas.contains_key(&running[0]), "an acknowledgement would delete the layer");

    let folder = StoppedFolder { app: cluster.app("wiki"), path: "/data".to_owned(), only_if_changed: false };
    assert_eq!(create_volume(&mut cluster), (home, Some(folder)));
    assert_eq!(cluster.running(cluster.app("wiki")).len(), 1);
    assert!(!cluster.agents[&home].replicas.contains_key(&running[0]));
}

#[test]
fn no_command_stops_a_stored_app_before_it_can_get_its_volume() {
    let mut cluster = before_the_upgrade();
    for (name, replicas) in [("db", 1), ("web", 2)] {
        deploy(&mut cluster, apply(app(name, replicas)));
        complete(&mut cluster, name);
    }
    let id = cluster.running(cluster.app("db"))[0];
    let node = cluster.core.view().node_name(cluster.core.view().locate(id).expect("it runs").1);
    let drain = Request::SetNodeState { node, state: NodeState::Draining { deadline: cluster.core.now() } };
    for request in [revise("db", None), scale("db", 0), scale("db", 2), Request::RestartReplica { id }, drain] {
        refuse(&mut cluster, request, "its files in /data needs version 0.5");
    }
    cluster.accept(revise("web", None));

    cluster.accept(Request::RaiseFeatureLevel { offered: LATEST });
    refuse(&mut cluster, revise("db", None), "Retry in a moment");
    complete(&mut cluster, "db");
    cluster.accept(revise("db", None));
}

#[test]
fn a_stored_app_waits_for_a_node_that_is_lost_before_it_has_its_volume() {
    for has_new_leader in [false, true] {
        let mut cluster = before_the_upgrade();
        deploy(&mut cluster, apply(app("db", 1)));
        let running = cluster.running(cluster.app("db"));
        let home = cluster.core.view().locate(running[0]).expect("it runs").1;
        cluster.agents.get_mut(&home).expect("it joined").silent = true;
        if has_new_leader {
            cluster.elect_leader();
        }
        complete(&mut cluster, "db");
        refuse(&mut cluster, revise("db", None), "its files in /data needs version 0.5");
        cluster.accept(Request::RaiseFeatureLevel { offered: LATEST });
        if has_new_leader {
            cluster.elect_leader();
            complete(&mut cluster, "db");
        }
        let (app, generation) = (cluster.app("db"), cluster.generation("db"));
        let completion = Request::CompleteStoredApp { app, generation, folders: vec!["/data".to_owned()] };
        refuse(&mut cluster, completion, "is lost, and may have its files");
        cluster.run(A_WHILE);
        assert_eq!(cluster.agents.values().map(|agent| agent.replicas.len()).sum::<usize>(), 1);

        cluster.wake(home);
        cluster.run(A_WHILE);
        complete(&mut cluster, "db");
        assert_eq!((cluster.running(app), cluster.core.model().volumes["default/db--data"].node), (running, home));
    }
}

#[test]
fn no_command_stops_a_replica_whose_agent_would_delete_its_files() {
    let mut cluster = before_the_upgrade();
    let blog = crate::stored_layers::service();
    deploy(&mut cluster, apply(app("db", 1)));
    deploy(&mut cluster, apply(blog.clone()));
    let mut shop = AppSpec { name: "shop".to_owned(), ..blog.clone() };
    shop.add_volume(
        VolumeMount { name: "shop".to_owned(), path: "/db".to_owned(), ..Default::default() },
        Bytes(1 << 30),
    );
    deploy(&mut cluster, apply(shop));
    create_volume(&mut cluster);
    cluster.accept(Request::RaiseFeatureLevel { offered: LATEST });
    cluster.agents.values_mut().for_each(|agent| agent.facts.feature_level = LATEST - 1);
    cluster.elect_leader();
    cluster.run(A_WHILE);
    complete(&mut cluster, "db");

    let larger = blog.clone().with_resources(resources(200, 128));
    let moved = Request::MoveVolume { key: "default/shop".to_owned(), node: None };
    for request in [scale("db", 0), apply(app("db", 0)), revise("blog", None), scale("blog", 0), apply(larger), moved] {
        refuse(&mut cluster, request, "Upgrade that agent first");
    }
    for request in [apply(blog.clone()), apply(blog.with_image("next"))] {
        cluster.accept(request);
    }
}

#[test]
fn a_volume_that_awaits_its_files_outlasts_the_removal_of_its_node() {
    let mut cluster = before_the_upgrade();
    deploy(&mut cluster, apply(app("db", 1)));
    cluster.accept(Request::RaiseFeatureLevel { offered: LATEST });
    complete(&mut cluster, "db");
    let key = "default/db--data";
    let home = cluster.core.model().volumes[key].node;
    let name = cluster.core.model().node_name(home).into_owned();
    cluster.agents.get_mut(&home).expect("it joined").silent = true;
    cluster.run(A_WHILE);
    let restore =
        Request::RestoreVolume { key: key.to_owned(), node: None, size: Bytes(1 << 30), upload: 1, is_backup: false };
    refuse(&mut cluster, restore, "would delete it for good");
    assert!(cluster.core.view().cluster().expect("it leads").stranded_with(home).contains(key));

    deploy(&mut cluster, Request::RemoveNode { node: name.clone() });
    deploy(&mut cluster, with_folders(app("db", 1), &["/data"]));
    assert!(
        cluster.tasks.is_empty()
            && cluster.agents.iter().all(|(node, agent)| *node == home || agent.replicas.is_empty())
    );
    let again = cluster.join(&name, resources(4_000, 4_096), Default::default());
    assert!(cluster.core.view().cluster().expect("it leads").has_files_to_save(cluster.app("db"), again));
}

#[test]
fn a_volume_is_not_used_before_it_has_the_files_and_gets_them_from_a_removed_app() {
    let mut cluster = cluster();
    deploy(&mut cluster, apply(app("wiki", 1)));
    complete(&mut cluster, "wiki");
    let (id, key) = (cluster.app("wiki"), "default/wiki--data".to_owned());
    let export = cluster.core.view().plan_export(&[key.clone()].into()).map(drop);
    assert!(export.is_err_and(|why| why.to_string().contains("bellows restart wiki")));
    assert!(cluster.core.view().volumes()[0].has_data, "a backup must not leave it out");
    let restore = Request::RestoreVolume { key, node: None, size: Bytes(1 << 30), upload: 1, is_backup: true };
    refuse(&mut cluster, restore, "bellows restart wiki");
    let node = cluster.core.view().node_name(cluster.core.view().volumes()[0].node);
    refuse(&mut cluster, Request::RemoveNode { node }, "bellows restart wiki");

    deploy(&mut cluster, Request::Remove { tenant: "default".to_owned(), name: "wiki".to_owned(), expected: None });
    assert_eq!(
        create_volume(&mut cluster).1,
        Some(StoppedFolder { app: id, path: "/data".to_owned(), only_if_changed: false })
    );
    assert_eq!(cluster.core.model().unsaved_folders.len(), 0);
}

#[test]
fn a_volume_that_becomes_shared_before_it_has_the_files_gets_them() {
    let mut cluster = cluster();
    deploy(&mut cluster, apply(app("wiki", 1)));
    complete(&mut cluster, "wiki");
    let mut shared = stored(&cluster, "wiki");
    shared.template.main.mounts.volumes[0].shared = true;
    deploy(&mut cluster, apply(shared));
    assert!(create_volume(&mut cluster).1.is_some());
}

#[test]
fn an_app_from_an_older_backup_does_not_start_without_the_volume_that_it_has_got_since() {
    let mut cluster = cluster();
    deploy(&mut cluster, apply(app("wiki", 1)));
    let copy = (cluster.core.applied(), cluster.core.model().clone());
    complete(&mut cluster, "wiki");
    deploy(&mut cluster, scale("wiki", 0));
    create_volume(&mut cluster);

    crate::restored::restore(&mut cluster, &copy, Config { restored: true, ..Config::default() });
    cluster.run(A_WHILE);
    assert_eq!(cluster.running(cluster.app("wiki")), []);
}

#[test]
fn a_larger_stored_app_that_shrinks_to_one_replica_keeps_its_files() {
    let mut cluster = cluster();
    deploy(&mut cluster, apply(app("wiki", 2)));
    complete(&mut cluster, "wiki");
    deploy(&mut cluster, with_folders(app("wiki", 1), &["/data"]));
    assert!(create_volume(&mut cluster).1.is_some());
}

#[test]
fn a_shutdown_waits_until_the_volume_has_the_files() {
    let mut cluster = cluster();
    deploy(&mut cluster, apply(app("wiki", 1)));
    complete(&mut cluster, "wiki");
    let home = cluster.core.view().locate(cluster.running(cluster.app("wiki"))[0]).expect("it runs").1;
    let awaited = |cluster: &TestCluster| Some(cluster.notices[&home].last()?.shutdown?.replicas);

    cluster.agents.get_mut(&home).expect("it joined").shuts_down_at = Some(cluster.now + Millis(60_000));
    cluster.run(Millis(5_000));
    assert_eq!((cluster.running(cluster.app("wiki")), awaited(&cluster)), (vec![], Some(1)));
    assert!(create_volume(&mut cluster).1.is_some());
    assert_eq!(awaited(&cluster), Some(0));
}

#[test]
fn a_replica_is_not_stopped_for_a_rollout_while_its_files_cannot_be_saved() {
    let mut cluster = TestCluster::with_rules(Config::default(), Rules::default());
    cluster.join("n1", resources(4_000, 4_096), Default::default());
    cluster.agents.values_mut().for_each(|agent| agent.facts.volumes.room = Bytes(6 << 30));
    cluster.elect_leader();
    cluster.run(A_WHILE);
    cluster.accept(Request::RaiseFeatureLevel { offered: LATEST });
    for name in ["blog", "wiki"] {
        deploy(&mut cluster, apply(app(name, 1)));
        complete(&mut cluster, name);
    }
    let running = cluster.running(cluster.app("wiki"));

    // The disk has space for one of them.
    cluster.accept(revise("blog", None));
    deploy(&mut cluster, revise("wiki", None));
    assert_eq!((cluster.running(cluster.app("blog")), cluster.running(cluster.app("wiki"))), (vec![], running));

    let mut smaller = app("wiki", 1);
    smaller.add_volume(stored(&cluster, "wiki").volumes()[0].clone(), Bytes(1 << 30));
    deploy(&mut cluster, with_folders(smaller, &["/data"]));
    assert_eq!(cluster.running(cluster.app("wiki")), []);
}

#[test]
fn the_upgrade_does_not_replace_a_working_replica_by_a_revision_on_trial() {
    let mut cluster = cluster();
    deploy(&mut cluster, apply(app("wiki", 1)));
    let running = cluster.running(cluster.app("wiki"));
    cluster.agents.values_mut().for_each(|agent| agent.never_ready = true);
    deploy(&mut cluster, apply(app("wiki", 1).with_image("broken")));
    complete(&mut cluster, "wiki");
    assert_eq!(cluster.running(cluster.app("wiki")), running);
}

#[test]
fn stored_apps_with_several_replicas_keep_running_scaling_and_rolling_back() {
    let mut cluster = before_the_upgrade();
    deploy(&mut cluster, with_folders(app("web", 3).with_image("web:1"), &["/data"]));
    deploy(&mut cluster, with_folders(app("web", 3), &["/data"]));
    let disposable = AppSpec { disposable: vec!["/data".to_owned()], ..app("web", 3) };
    refuse(&mut cluster, apply(disposable.clone()), "finish the upgrade");
    let running = cluster.running(cluster.app("web"));

    cluster.accept(Request::RaiseFeatureLevel { offered: LATEST });
    complete(&mut cluster, "web");
    deploy(&mut cluster, with_folders(disposable, &["/data"]));
    assert_eq!(cluster.running(cluster.app("web")), running);
    deploy(&mut cluster, scale("web", 1));
    complete(&mut cluster, "web");
    for request in [scale("web", 4), revise("web", Some(1))] {
        deploy(&mut cluster, request);
        assert_eq!(cluster.running(cluster.app("web")).len(), 4);
    }
}

#[test]
fn a_rollback_to_a_revision_with_several_replicas_keeps_the_files_of_the_only_one() {
    let policy = Scale::Auto(elastic(1, 3, A_WHILE, vec![ScalingPolicy::Concurrency { target: 1 }]));
    for scale in [Scale::Fixed { replicas: 2 }, policy] {
        let mut cluster = before_the_upgrade();
        deploy(&mut cluster, apply(AppSpec { scale: scale.clone(), ..app("wiki", 1).with_image("wiki:1") }));
        deploy(&mut cluster, apply(app("wiki", 1)));
        cluster.accept(Request::RaiseFeatureLevel { offered: LATEST });
        complete(&mut cluster, "wiki");
        if matches!(scale, Scale::Auto(_)) {
            refuse(&mut cluster, revise("wiki", Some(1)), "bellows restart wiki");
            continue;
        }
        deploy(&mut cluster, revise("wiki", Some(1)));
        assert_eq!(volumes(&cluster, "wiki"), ["wiki--data:/data"]);
        assert!(create_volume(&mut cluster).1.is_some());
        assert_eq!(cluster.running(cluster.app("wiki")).len(), 1);
    }
}

#[test]
fn a_volume_does_not_wait_for_the_files_of_a_revision_that_declares_them_disposable() {
    let mut cluster = cluster();
    deploy(&mut cluster, Request::SetNodeState { node: "n2".to_owned(), state: NodeState::Cordoned });
    deploy(&mut cluster, apply(app("wiki", 1)));
    complete(&mut cluster, "wiki");
    deploy(&mut cluster, with_folders(AppSpec { disposable: vec!["/data".to_owned()], ..app("wiki", 1) }, &["/data"]));
    create_volume(&mut cluster);
    assert!(cluster.core.model().unsaved_folders.is_empty());
}

#[test]
fn on_new_servers_a_stored_app_gets_its_volume_before_its_first_replica() {
    let mut cluster = TestCluster::with_rules(Config::default(), Rules::default());
    deploy(&mut cluster, apply(app("db", 1)));
    complete(&mut cluster, "db");
    cluster.join("n1", resources(4_000, 4_096), Default::default());
    cluster.run(A_WHILE);
    deploy(&mut cluster, Request::RaiseFeatureLevel { offered: LATEST });
    assert_eq!(cluster.running(cluster.app("db")), []);
    assert!(cluster.events.iter().any(|event| event.reason.text.contains("volume for /data")), "{:#?}", cluster.events);

    complete(&mut cluster, "db");
    create_volume(&mut cluster);
    assert_eq!((volumes(&cluster, "db").len(), cluster.running(cluster.app("db")).len()), (1, 1));
}

#[test]
fn a_rollback_gives_a_stored_revision_the_volumes_for_its_own_image() {
    let mut cluster = before_the_upgrade();
    for (name, replicas) in [("db", 1), ("web", 2)] {
        for image in ["with-folder", "without"] {
            deploy(&mut cluster, apply(app(name, replicas).with_image(image)));
        }
    }
    cluster.accept(Request::RaiseFeatureLevel { offered: LATEST });
    for name in ["db", "web"] {
        let first = cluster.core.model().apps[&cluster.app(name)].history()[1].spec.template.main.image_digest.clone();
        let (tenant, folders) = ("default".to_owned(), [(first, vec!["/data".to_owned()])].into());
        deploy(&mut cluster, Request::Revise { tenant, name: name.to_owned(), roll_back_to: Some(0), folders });
    }
    assert_eq!(volumes(&cluster, "db"), ["db--data:/data"]);
    create_volume(&mut cluster);
    let running = cluster.running(cluster.app("db"));
    assert_eq!((running.len(), stored(&cluster, "db").template.main.image), (1, "with-folder".to_owned()));
    assert_eq!(stored(&cluster, "web").disposable, ["/data"]);
}

#[test]
fn on_a_new_server_the_volume_for_an_image_leaves_room_for_those_of_the_backup() {
    let mut cluster = before_the_upgrade();
    let mut db = app("db", 1);
    let mount = VolumeMount { name: "rows".to_owned(), path: "/rows".to_owned(), ..VolumeMount::default() };
    db.add_volume(mount, Bytes(4 << 30));
    deploy(&mut cluster, apply(db));
    create_volume(&mut cluster);
    for node in cluster.agents.keys().copied().collect::<Vec<_>>() {
        cluster.disconnect(node);
        cluster.agents.remove(&node);
    }
    cluster.run(Millis(120_000));
    ["n1", "n2"].into_iter().for_each(|node| deploy(&mut cluster, Request::RemoveNode { node: node.to_owned() }));
    deploy(&mut cluster, apply(app("wiki", 1)));
    complete(&mut cluster, "wiki");

    let node = cluster.join("new", resources(4_000, 4_096), Default::default());
    cluster.run(A_WHILE);
    let agent = cluster.agents.get_mut(&node).expect("it joined");
    agent.facts.volumes.room = Bytes(6 << 30);
    let (session, report) = (agent.session.expect("it is connected"), agent.facts.volumes.clone());
    cluster.step(Input::Volumes { node, session, report });
    deploy(&mut cluster, Request::RaiseFeatureLevel { offered: LATEST });
    let (app, generation) = (cluster.app("wiki"), cluster.generation("wiki"));
    let request = Request::CompleteStoredApp { app, generation, folders: vec!["/data".to_owned()] };
    refuse(&mut cluster, request, "may need that disk space first");
    assert_eq!(cluster.running(app), []);
}

#[test]
fn the_upgrade_keeps_a_second_server_off_a_shared_volume() {
    let mut cluster = before_the_upgrade();
    for (name, volume, read_only) in [("db", "rows", false), ("export", "rows", true), ("web", "uploads", false)] {
        let (mut spec, path) = (app(name, 1), "/data".to_owned());
        let mount = VolumeMount { name: volume.to_owned(), path, shared: true, read_only, ..VolumeMount::default() };
        spec.add_volume(mount, Bytes(64 << 20));
        cluster.accept(apply(spec));
    }
    cluster.accept(Request::RaiseFeatureLevel { offered: LATEST });
    assert_eq!(["db", "export", "web"].map(|name| stored(&cluster, name).release.recreates), [true, false, true]);
    refuse(&mut cluster, scale("web", 3), "set `replicas` in its file");
}

#[test]
fn a_rollback_starts_no_second_server_on_a_shared_volume() {
    let release = |image, recreates| {
        let (mut spec, name, path) = (app("db", 1).with_image(image), "rows".to_owned(), "/data".to_owned());
        spec.add_volume(VolumeMount { name, path, shared: true, ..VolumeMount::default() }, Bytes(64 << 20));
        spec.release.recreates = recreates;
        apply(spec)
    };
    let mut cluster = cluster();
    deploy(&mut cluster, release("db:1", false));
    create_volume(&mut cluster);
    deploy(&mut cluster, release("db:2", true));

    cluster.agents.values_mut().for_each(|agent| agent.stop_takes = Millis(2_000));
    cluster.accept(revise("db", Some(1)));
    for _ in 0..100 {
        let replicas = cluster.agents.values().flat_map(|agent| agent.replicas.values());
        assert!(replicas.filter(|one| one.is_running()).count() <= 1);
        cluster.run(Millis(100));
    }
    assert_eq!(cluster.running(cluster.app("db")).len(), 1);
}

#[test]
fn a_stored_app_that_only_a_command_has_enlarged_gets_its_volume_when_it_has_one_replica_again() {
    for is_restarted in [false, true] {
        let mut cluster = before_the_upgrade();
        deploy(&mut cluster, apply(app("wiki", 1)));
        deploy(&mut cluster, scale("wiki", 2));
        cluster.accept(Request::RaiseFeatureLevel { offered: LATEST });
        complete(&mut cluster, "wiki");
        if is_restarted {
            let folders = [(stored(&cluster, "wiki").template.main.image_digest, vec!["/data".to_owned()])].into();
            let (tenant, name) = ("default".to_owned(), "wiki".to_owned());
            deploy(&mut cluster, Request::Revise { tenant, name, roll_back_to: None, folders });
        }
        deploy(&mut cluster, scale("wiki", 3));
        assert_eq!(cluster.running(cluster.app("wiki")).len(), 3);

        let oldest = cluster.running(cluster.app("wiki")).into_iter().min().expect("three run");
        let busy = cluster.core.view().node_name(cluster.core.view().locate(oldest).expect("it runs").1);
        let mut neighbour = app("neighbour", 3).with_resources(resources(1_000, 200));
        let (label, operator) = ("name".to_owned(), ConstraintOperator::In);
        neighbour.constraints.push(Constraint { label, operator, values: vec![busy] });
        deploy(&mut cluster, apply(neighbour));
        cluster.accept(scale("wiki", 1));
        complete(&mut cluster, "wiki");
        assert_eq!(volumes(&cluster, "wiki"), [""; 0], "it is not known yet which replica stays");
        assert_ne!(cluster.core.view().settled(cluster.app("wiki"), cluster.generation("wiki")), Settled::Yes);
        complete(&mut cluster, "wiki");
        assert_eq!(cluster.running(cluster.app("wiki")), [oldest]);
        let home = cluster.core.view().locate(oldest).expect("it runs").1;
        deploy(&mut cluster, revise("wiki", None));
        assert!(matches!(create_volume(&mut cluster), (node, Some(_)) if node == home));
    }
}

#[test]
fn a_stored_app_gets_its_volume_as_soon_as_its_process_has_started_anew() {
    let mut cluster = before_the_upgrade();
    deploy(&mut cluster, apply(app("wiki", 1)));
    cluster.accept(Request::RaiseFeatureLevel { offered: LATEST });
    complete(&mut cluster, "wiki");
    cluster.elect_leader();
    cluster.run(A_WHILE);
    assert_eq!((cluster.running(cluster.app("wiki")).len(), cluster.tasks.len()), (1, 0));

    // Its agent has restarted it after a reboot, while no controller answered.
    let replicas = cluster.agents.values_mut().flat_map(|agent| agent.replicas.values_mut());
    replicas.for_each(|replica| replica.report.attempt += 1);
    cluster.elect_leader();
    cluster.run(A_WHILE);
    assert!(create_volume(&mut cluster).1.is_some());
    assert_eq!(cluster.running(cluster.app("wiki")).len(), 1);
}

#[test]
fn a_stored_app_with_canary_steps_can_restart_and_roll_back_with_its_volume() {
    let with_steps = |image| {
        let mut spec = app("wiki", 1).with_image(image);
        spec.release.canary = vec![CanaryStep { share: Permille(250), duration: Some(Millis(5_000)) }];
        spec
    };
    let mut cluster = before_the_upgrade();
    deploy(&mut cluster, apply(with_steps("wiki:1")));
    cluster.accept(Request::RaiseFeatureLevel { offered: LATEST });
    complete(&mut cluster, "wiki");
    refuse(&mut cluster, with_folders(with_steps("wiki:2"), &["/data"]), "add `disposable: [/data]`");

    deploy(&mut cluster, revise("wiki", None));
    assert!(create_volume(&mut cluster).1.is_some());
    deploy(&mut cluster, revise("wiki", Some(1)));
    assert_eq!(volumes(&cluster, "wiki"), ["wiki--data:/data"]);
}
