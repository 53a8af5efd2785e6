//! Everything that the core stores survives encoding and decoding.

mod access;
mod acme;
mod operations;
mod runs;
mod scaling;
mod specs;

use std::collections::BTreeMap;

use bellows_core::input::NodePorts;
use bellows_core::model::MemoryPeak;
use bellows_core::model::command::{AppDeclaration, Change, Command, Decision, KeptFiles, NodeState, Outcome, Refusal};
use bellows_core::model::rollout::RolloutPhase;
use bellows_core::model::volumes::UnsavedFolder;
use bellows_core::model::{
    App, CountRecord, IdempotentReply, ImageRecord, Model, Node, RegistrySettings, RemovedNode, Revision, SealedSecret,
    TerminatedReplica,
};
use bellows_core::model::{PushedValue, ScaleOverride};
use bellows_proto::log as stored;
use bellows_proto::types;
use bellows_types::app::MetricValue;
use bellows_types::*;
use proptest::collection::{btree_map, vec};
use proptest::option::of;
use proptest::prelude::*;
use prost::Message as _;

use self::acme::{acme_change, acme_state};
use self::operations::{change_of_operations, operation, volume, volume_file};
use self::specs::{labels, spec, text, word};
use super::{command_from_log, command_to_log, model_from_log, model_to_log};

fn digest() -> impl Strategy<Value = SpecDigest> {
    any::<[u8; 32]>().prop_map(SpecDigest)
}

fn node_state() -> impl Strategy<Value = NodeState> {
    let draining = any::<u64>().prop_map(|deadline| NodeState::Draining { deadline: Timestamp(deadline) });
    prop_oneof![Just(NodeState::Active), Just(NodeState::Cordoned), draining]
}

fn reason() -> impl Strategy<Value = Reason> {
    (word(), text()).prop_map(|(code, text)| Reason { code, text })
}

fn gone() -> impl Strategy<Value = TerminatedReplica> {
    let id = any::<(u64, u64, u64)>()
        .prop_map(|(incarnation, term, counter)| ReplicaId { fence: Fence { incarnation, term }, counter });
    let exit = prop_oneof![
        any::<i32>().prop_map(ExitStatus::Code),
        any::<i32>().prop_map(ExitStatus::Signal),
        Just(ExitStatus::OutOfMemory),
        Just(ExitStatus::NotStarted),
        Just(ExitStatus::Unknown)
    ];
    (id, any::<(u32, u32, u32, u64)>(), exit, reason(), reason()).prop_map(
        |(id, (app, node, revision, at), exit, why, placed)| TerminatedReplica {
            id,
            app: AppId(app),
            node: NodeId(node),
            revision: RevisionNumber(revision),
            exit,
            why,
            placed,
            at: Timestamp(at),
        },
    )
}

fn expected() -> impl Strategy<Value = Option<Generation>> {
    of(any::<u64>().prop_map(Generation))
}

fn kept_files() -> impl Strategy<Value = Change> {
    let declaration = (spec(), digest()).prop_map(|(spec, digest)| AppDeclaration { spec, digest, expected: None });
    let revisions = btree_map(any::<u32>().prop_map(RevisionNumber), declaration, 0..2);
    let volume = (any::<(u32, u32, u64)>(), word()).prop_map(|((node, app, size), path)| {
        let folder = volume::StoppedFolder { app: AppId(app), path, only_if_changed: app % 2 == 1 };
        (NodeId(node), UnsavedFolder { folder, size: Bytes(size), revision: RevisionNumber(node ^ app), spared: None })
    });
    let volumes = btree_map(word(), volume, 0..3);
    (any::<(u32, u64)>(), revisions, volumes).prop_map(|((app, generation), revisions, volumes)| {
        Change::KeepFiles(KeptFiles { app: AppId(app), generation: Generation(generation), revisions, volumes })
    })
}

fn change() -> impl Strategy<Value = Change> {
    let decision =
        (any::<(u32, u64)>(), reason()).prop_map(|((replicas, at), why)| Decision { replicas, at: Timestamp(at), why });
    let wanted = btree_map(any::<u32>().prop_map(AppId), decision, 0..4);
    prop_oneof![
        scaling::change().boxed(),
        runs::change().boxed(),
        kept_files().boxed(),
        (text(), any::<u64>()).prop_map(|(cluster, incarnation)| Change::FoundCluster {
            cluster,
            incarnation,
            rebalances: incarnation % 2 == 0
        }),
        (spec(), digest(), expected()).prop_map(|(spec, digest, expected)| Change::ApplyApp { spec, digest, expected }),
        (word(), word(), any::<u32>(), expected()).prop_map(|(tenant, name, replicas, expected)| Change::ScaleApp {
            tenant,
            name,
            replicas,
            expected
        }),
        (word(), word(), expected()).prop_map(|(tenant, name, expected)| Change::RemoveApp { tenant, name, expected }),
        (any::<u32>(), peak()).prop_map(|(app, peak)| Change::RecordMemory { peaks: [(AppId(app), peak)].into() }),
        wanted.prop_map(|wanted| Change::RecordWanted { wanted }),
        vec(gone(), 0..4).prop_map(|ended| Change::RecordEnded { ended }),
        any::<(u32, u32)>()
            .prop_map(|(app, number)| Change::RecordGood { app: AppId(app), revision: RevisionNumber(number) }),
        (any::<u32>(), any::<u32>()).prop_map(|(app, number)| Change::Retired(
            bellows_core::model::migrate::RetiredChange::RollBack { app: AppId(app), revision: RevisionNumber(number) }
        )),
        (word(), word(), labels()).prop_map(|(name, machine, labels)| Change::JoinNode { name, machine, labels }),
        (any::<u32>(), node_state()).prop_map(|(node, state)| Change::SetNodeState { node: NodeId(node), state }),
        any::<u32>().prop_map(|node| Change::RemoveNode { node: NodeId(node) }),
        (word(), text(), any::<u64>()).prop_map(|(name, digest, size)| Change::RegisterImage {
            source: name.repeat(2),
            manifests: manifests(&digest),
            name,
            digest,
            size: Bytes(size)
        }),
        any::<u8>().prop_map(|second| Change::ChooseRange(bellows_types::ClusterRange(10, second))),
        (word(), any::<bool>()).prop_map(|(host, flag)| Change::SetRegistry { host, settings: registry(flag) }),
        word().prop_map(|name| Change::RemoveImage { name }),
        (word(), any::<u64>()).prop_map(|(hash, at)| Change::CreateToken { hash, expires: Timestamp(at) }),
        (vec(any::<u32>().prop_map(NodeId), 0..3), node_ports())
            .prop_map(|(nodes, ports)| Change::RecordPorts { nodes, ports }),
        any::<(u32, Option<u64>)>()
            .prop_map(|(node, at)| Change::SetShutdown { node: NodeId(node), at: at.map(Timestamp) }),
        Just(Change::Resume),
        vec(word(), 0..3).prop_map(|keys| Change::RecordBackup { volumes: keys.into_iter().collect() }),
        btree_map(any::<u32>().prop_map(NodeId), any::<u32>().prop_map(NodeId), 0..3).prop_map(Change::SetSuccessors),
        change_of_operations(),
        acme_change().prop_map(Change::Acme),
    ]
}

fn command() -> impl Strategy<Value = Command> {
    (any::<u64>(), text(), text(), change()).prop_map(|(at, by, key, change)| Command {
        at: Timestamp(at),
        by,
        key,
        change,
    })
}

fn refusal() -> impl Strategy<Value = Refusal> {
    prop_oneof![
        (word(), word(), of(word())).prop_map(|(tenant, name, nearest)| Refusal::UnknownApp { tenant, name, nearest }),
        (word(), of(word())).prop_map(|(name, nearest)| Refusal::UnknownNode { name, nearest }),
        (word(), of(word())).prop_map(|(name, nearest)| Refusal::UnknownImage { name, nearest }),
        (word(), any::<(u64, u64)>()).prop_map(|(name, (expected, actual))| Refusal::WrongGeneration {
            name,
            expected: Generation(expected),
            actual: Generation(actual),
        }),
        (word(), any::<(u32, u32)>()).prop_map(|(name, (min, max))| Refusal::ScaledByPolicy { name, min, max }),
        (word(), word()).prop_map(|(name, app)| Refusal::ImageInUse { name, app }),
        word().prop_map(|name| Refusal::NodeNameTaken { name }),
        word().prop_map(|key| Refusal::KeyReused { key }),
        text().prop_map(Refusal::BadSpec),
        text().prop_map(Refusal::OverQuota),
    ]
}

fn outcome() -> impl Strategy<Value = Outcome> {
    prop_oneof![
        any::<(u32, u64, bool)>().prop_map(|(app, generation, changed)| Outcome::App {
            app: AppId(app),
            generation: Generation(generation),
            changed,
        }),
        any::<u32>().prop_map(|node| Outcome::Node { node: NodeId(node) }),
        vec(any::<(u32, u64)>().prop_map(|(app, number)| (AppId(app), Generation(number))), 0..3)
            .prop_map(|changed| Outcome::Apps { changed }),
        any::<u64>().prop_map(|id| Outcome::Operation { id: OperationId(id) }),
        Just(Outcome::Done),
        refusal().prop_map(Outcome::Refused),
    ]
}

fn revision() -> impl Strategy<Value = Revision> {
    let range = any::<(u32, u32)>().prop_map(|(first, last)| (RevisionNumber(first), RevisionNumber(last)));
    let numbers = (any::<(u32, u32, u64, bool)>(), vec(range, 0..3));
    (numbers, digest(), spec().boxed(), text()).prop_map(
        |(((number, since, at, proven), same_as), digest, spec, by)| Revision {
            number: RevisionNumber(number),
            runs_since: RevisionNumber(since),
            same_as,
            proven,
            is_rollback: !proven,
            later_volumes: Vec::from_iter(proven.then(|| by.clone())),
            digest,
            spec,
            at: Timestamp(at),
            by,
        },
    )
}

fn rollout() -> impl Strategy<Value = RolloutPhase> {
    prop_oneof![
        Just(RolloutPhase::Testing),
        Just(RolloutPhase::Deferred),
        word().prop_map(RolloutPhase::Stopped),
        any::<(u32, u64)>().prop_map(|(step, since)| RolloutPhase::Canary { step, since: Timestamp(since) }),
    ]
}

fn app() -> impl Strategy<Value = App> {
    let counted = (any::<u64>(), word(), reason()).prop_map(|(at, by, why)| CountRecord { at: Timestamp(at), by, why });
    (any::<(u32, u64, u32)>(), revision(), of(revision()), of(revision()), counted, rollout()).prop_map(
        |((id, generation, wanted), current, previous, last_good, counted, rollout)| App {
            memory_peak: (wanted % 2 == 0).then_some(MemoryPeak { bytes: Bytes(generation), revision: current.number }),
            keeps_restored_image: wanted % 3 == 0,
            rollout,
            id: AppId(id),
            generation: Generation(generation),
            current,
            previous,
            last_good,
            wanted,
            counted,
            address: 0,
            skipped_revision: RevisionNumber(wanted / 2),
            earlier: Default::default(),
            run: None,
            runs: Default::default(),
            scale_override: (wanted % 2 == 0).then_some(ScaleOverride { replicas: id, until: Timestamp(generation) }),
            pushed: [(id.to_string(), PushedValue { value: MetricValue(generation), at: Timestamp(id.into()) })].into(),
        },
    )
}

fn removed() -> impl Strategy<Value = RemovedNode> {
    (any::<(u32, u64)>(), word(), word()).prop_map(|((id, at), name, by)| RemovedNode {
        id: NodeId(id),
        name,
        at: Timestamp(at),
        by,
    })
}

fn node_ports() -> impl Strategy<Value = NodePorts> {
    let list = || vec(any::<u16>(), 0..2);
    (list(), list(), of(1..=u16::MAX), list()).prop_map(|(http, tls, on_demand_tls, reserved)| NodePorts {
        http,
        tls,
        on_demand_tls,
        reserved,
    })
}

fn node() -> impl Strategy<Value = Node> {
    let shutdown = (any::<(u64, u64)>(), node_state()).prop_map(|((at, noticed), declared)| {
        bellows_core::model::shutdown::NodeShutdown { at: Timestamp(at), noticed: Timestamp(noticed), declared }
    });
    (any::<(u32, u64)>(), word(), word(), labels(), node_state(), node_ports(), of(shutdown)).prop_map(
        |((id, joined), name, machine, labels, state, ports, shutdown)| Node {
            shutdown,
            id: NodeId(id),
            name,
            machine,
            labels,
            state,
            joined: Timestamp(joined),
            ports,
        },
    )
}

fn registry(flag: bool) -> RegistrySettings {
    RegistrySettings {
        plain_http: flag,
        ca_pem: "certificate".to_owned(),
        mirrors: vec!["mirror.example.org".to_owned()],
        blocked: !flag,
        username: "deploy".to_owned(),
        password: SealedSecret(vec![1, 2]),
    }
}

/// The digest's length chooses the architectures.
fn manifests(digest: &str) -> bellows_types::ImageManifests {
    let architectures = bellows_types::Architecture::ALL.into_iter().skip(digest.len() % 3);
    bellows_types::ImageManifests::split(architectures.map(|one| (one, format!("{digest}{one}"))).collect()).1
}

fn image() -> impl Strategy<Value = ImageRecord> {
    (text(), any::<(u64, u64)>()).prop_map(|(digest, (size, at))| ImageRecord {
        source: digest.repeat(2),
        manifests: manifests(&digest),
        digest,
        size: Bytes(size),
        at: Timestamp(at),
    })
}

fn kept() -> impl Strategy<Value = IdempotentReply> {
    (word(), change(), outcome()).prop_map(|(key, change, outcome)| IdempotentReply { key, change, outcome })
}

/// Apps bear distinct names, as the model's index has it.
fn named_apart(apps: Vec<App>) -> BTreeMap<AppId, App> {
    let named = apps.into_iter().enumerate().map(|(place, mut app)| {
        app.current.spec.name = format!("app-{place}");
        (app.id, app)
    });
    named.collect()
}

fn model_without_operations() -> impl Strategy<Value = Model> {
    let counters = (text(), any::<(u64, bool, u32, u32)>());
    let tokens = btree_map(word(), any::<u64>().prop_map(Timestamp), 0..3);
    let parts = (vec(app(), 0..4), vec(node(), 0..4), btree_map(word(), image(), 0..4), tokens, vec(kept(), 0..4));
    let past = (vec(removed(), 0..3), vec(gone(), 0..3));
    (counters, parts, past).prop_map(|((cluster, (incarnation, observing, last_app, last_node)), parts, past)| {
        let (removed, ended) = past;
        let (apps, nodes, images, tokens, keys) = parts;
        let apps = named_apart(apps);
        let nodes: BTreeMap<_, _> = nodes.into_iter().map(|node| (node.id, node)).collect();
        let name_of = |app: &App| ((app.current.spec.tenant.clone(), app.current.spec.name.clone()), app.id);
        Model {
            cluster,
            incarnation,
            observing,
            last_app: AppId(last_app),
            last_node: NodeId(last_node),
            app_names: apps.values().map(name_of).collect(),
            apps,
            node_names: nodes.values().map(|node| (node.name.clone(), node.id)).collect(),
            nodes,
            images,
            tokens,
            removed,
            ended,
            keys,
            range: observing.then_some(bellows_types::ClusterRange(10, 70)),
            registries: [("example.org".to_owned(), registry(observing))].into(),
            group: Default::default(),
            ..Model::default()
        }
    })
}

fn model() -> impl Strategy<Value = Model> {
    let volumes = (btree_map(word(), volume(), 0..3), btree_map(volume_file(), any::<u64>().prop_map(Timestamp), 0..3));
    let operations =
        vec(operation(), 0..6).prop_map(|all| all.into_iter().partition::<Vec<_>, _>(|one| !one.phase.has_ended()));
    let skipped = vec(any::<(u32, u32)>().prop_map(|(first, last)| (AppId(first), AppId(last))), 0..3);
    (model_without_operations(), volumes, operations, any::<[u64; 3]>(), skipped).prop_map(
        |(
            model,
            (volumes, replaced),
            (running, ended_operations),
            [generation, operation, ids_skipped_for],
            skipped_apps,
        )| Model {
            volumes,
            replaced,
            operations: running.into_iter().map(|one| (one.id, one)).collect(),
            ended_operations,
            last_volume_generation: VolumeGeneration(generation),
            last_operation: OperationId(operation),
            ids_skipped_for,
            restored_at: Timestamp(ids_skipped_for / 2),
            skipped_apps,
            awaited_nodes: model.nodes.keys().copied().skip(1).collect(),
            ..model
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, ..ProptestConfig::default() })]

    #[test]
    fn commands_are_restored(command in command()) {
        let bytes = command_to_log(&command).encode_to_vec();
        let stored = stored::Command::decode(&*bytes).expect("just encoded");
        prop_assert_eq!(command_from_log(stored).expect("just converted"), command);
    }

    #[test]
    fn models_are_restored(model in model()) {
        let bytes = model_to_log(&model).encode_to_vec();
        let stored = stored::Snapshot::decode(&*bytes).expect("just encoded");
        prop_assert_eq!(model_from_log(stored).expect("just converted"), model);
    }

    #[test]
    fn pools_are_restored(pools in scaling::pool_records()) {
        let model = Model { pools, rebalances: true, ..Model::default() };
        let stored = stored::Snapshot::decode(&*model_to_log(&model).encode_to_vec()).expect("just encoded");
        prop_assert_eq!(model_from_log(stored).expect("just converted"), model);
    }

    #[test]
    fn acme_is_restored(acme in acme_state()) {
        let model = Model { acme, ..Model::default() };
        let stored = stored::Snapshot::decode(&*model_to_log(&model).encode_to_vec()).expect("just encoded");
        prop_assert_eq!(model_from_log(stored).expect("just converted"), model);
    }

    #[test]
    fn specs_keep_their_digest(spec in spec()) {
        let bytes = types::AppSpec::from(&*spec).encode_to_vec();
        let back = AppSpec::try_from(types::AppSpec::decode(&*bytes).expect("just encoded")).expect("just converted");
        prop_assert_eq!(back.digest(), spec.digest());
        prop_assert_eq!(back, *spec);
    }

    /// Conversions of arbitrary messages return an error instead of panicking.
    #[test]
    fn arbitrary_messages_do_not_panic(bytes in vec(any::<u8>(), 0..200)) {
        if let Ok(command) = stored::Command::decode(&*bytes) {
            let _ = command_from_log(command);
        }
        if let Ok(report) = bellows_proto::node::Report::decode(&*bytes) {
            let _ = AgentReport::try_from(report);
        }
        if let Ok(hello) = bellows_proto::node::Hello::decode(&*bytes) {
            let _ = super::AgentHello::try_from(hello);
        }
    }
}

#[test]
fn the_last_backup_and_successors_are_restored() {
    let backup = bellows_core::model::volumes::LastBackup { at: Timestamp(7), volumes: ["a/b".to_owned()].into() };
    let folder = volume::StoppedFolder { app: AppId(3), path: "/data".to_owned(), only_if_changed: true };
    let unsaved =
        UnsavedFolder { folder, size: Bytes(5), revision: RevisionNumber(3), spared: Some((Default::default(), 2)) };
    let with_backup =
        Model { last_backup: Some(backup), unsaved_folders: [("a/c".to_owned(), unsaved)].into(), ..Model::default() };
    let mut service = bellows_types::AppSpec::default();
    service.template.like_docker = Some(Box::default());
    service.add_volume(Default::default(), Bytes(5));
    service.template.main.mounts.files.push(Default::default());
    let with_removed = Model { removed_services: vec![service], ..Model::default() };
    for model in [with_backup, with_removed, Model { successors: [(NodeId(1), NodeId(2))].into(), ..Model::default() }]
    {
        let stored = model_to_log(&model);
        assert_eq!(model_from_log(stored).expect("just converted"), model);
    }
}

#[test]
fn the_format_follows_the_feature_level_and_a_newer_one_is_rejected() {
    let mut model = Model::default();
    assert_eq!(model_to_log(&model).format, 10);
    model.group.feature_level = bellows_types::feature_level::LATEST;
    let stored = model_to_log(&model);
    assert_eq!(stored.format, 11);
    assert_eq!(model_from_log(stored).expect("just converted"), model);

    let newer = stored::Snapshot { format: 12, ..Default::default() };
    assert!(model_from_log(newer).expect_err("refused").to_string().starts_with("format: 12 is not known"));
}

fn peak() -> impl Strategy<Value = MemoryPeak> {
    any::<(u64, u32)>()
        .prop_map(|(bytes, revision)| MemoryPeak { bytes: Bytes(bytes), revision: RevisionNumber(revision) })
}
