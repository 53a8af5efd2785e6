//! Arbitrary volumes and operations, and the changes that concern them.

use bellows_core::model::command::{
    AdoptedRevision, AppDeclaration, Change, OperationStart, OperationStep, UnknownNode,
};
use bellows_core::model::operations::{Operation, OperationPhase, Transfer, TransferSource, Work};
use bellows_core::model::secrets::NewSecret;
use bellows_core::model::volumes::{VolumeFile, VolumeRecord};
use bellows_types::*;
use proptest::array::uniform2;
use proptest::collection::{btree_map, vec};
use proptest::option::of;
use proptest::prelude::*;

use super::specs::{spec, text, word};
use super::{digest, expected};
use crate::convert::operations::PHASES;

fn node() -> impl Strategy<Value = NodeId> {
    any::<u32>().prop_map(NodeId)
}

fn generation() -> impl Strategy<Value = VolumeGeneration> {
    any::<u64>().prop_map(VolumeGeneration)
}

fn id() -> impl Strategy<Value = OperationId> {
    (1..u64::MAX).prop_map(OperationId)
}

/// A message for people is never empty.
fn message() -> impl Strategy<Value = Option<String>> {
    of(".{1,20}")
}

pub(super) fn volume() -> impl Strategy<Value = VolumeRecord> {
    (any::<(u64, u64)>(), generation(), node(), of(generation())).prop_map(
        |((id, size), generation, node, adopted_from)| VolumeRecord {
            id: VolumeId(id),
            generation,
            node,
            size: Bytes(size),
            adopted_from,
        },
    )
}

pub(super) fn volume_file() -> impl Strategy<Value = VolumeFile> {
    (word(), node(), generation()).prop_map(|(key, node, generation)| VolumeFile { key, node, generation })
}

fn work() -> impl Strategy<Value = Work> {
    let source = prop_oneof![
        Just(TransferSource::Nodes),
        any::<u64>().prop_map(TransferSource::Upload),
        generation().prop_map(TransferSource::File)
    ];
    let transfer = (source, node(), btree_map(word(), volume(), 0..3), any::<bool>())
        .prop_map(|(source, to, volumes, keep_replaced)| Transfer { source, to, volumes, keep_replaced });
    prop_oneof![
        transfer.prop_map(Work::Transfer),
        node().prop_map(Work::Drain),
        word().prop_map(Work::SecretRollout),
        Just(Work::KeyRotation)
    ]
}

fn phase() -> impl Strategy<Value = OperationPhase> {
    proptest::sample::select(PHASES.map(|(phase, _)| phase).to_vec())
}

pub(super) fn operation() -> impl Strategy<Value = Operation> {
    (id(), work(), phase(), of(id()), text(), any::<(u64, u64, bool)>(), message(), message()).prop_map(
        |(id, work, phase, parent, by, (started, deadline, committed), warning, failure)| {
            let (started, deadline) = (Timestamp(started), Timestamp(deadline));
            Operation { id, work, phase, parent, by, started, deadline, warning, failure, committed }
        },
    )
}

fn new_secret(key: &str, version: u32) -> NewSecret {
    NewSecret { key: key.to_owned(), version, value: bellows_core::model::SealedSecret(key.into()) }
}

fn declaration() -> impl Strategy<Value = AppDeclaration> {
    (spec(), digest(), expected()).prop_map(|(spec, digest, expected)| AppDeclaration { spec, digest, expected })
}

fn unknown_node() -> impl Strategy<Value = UnknownNode> {
    (node(), word(), word()).prop_map(|(id, name, machine)| UnknownNode { id, name, machine })
}

pub(super) fn change_of_operations() -> BoxedStrategy<Change> {
    let with = of(word().prop_map(|key| Change::RemoveSecret { key }));
    let start = (work(), of(id()), any::<u64>().prop_map(Timestamp), message(), with)
        .prop_map(|(work, parent, deadline, warning, with)| OperationStart { work, parent, deadline, warning, with });
    let step = (id(), phase(), phase(), message(), any::<bool>())
        .prop_map(|(id, from, to, failure, keep_replaced)| OperationStep { id, from, to, failure, keep_replaced });
    let adopted = (any::<(u32, u32)>(), declaration()).prop_map(|((app, number), declaration)| AdoptedRevision {
        app: AppId(app),
        number: RevisionNumber(number),
        declaration,
    });
    prop_oneof![
        (vec(declaration(), 0..3), btree_map(word(), node(), 0..3), any::<u64>()).prop_map(
            |(apps, new_volumes, fingerprint)| Change::ApplyApps {
                removed: new_volumes.values().map(|node| AppId(node.0)).collect(),
                secrets: new_volumes.iter().map(|(key, node)| new_secret(key, node.0)).collect(),
                is_rollback: fingerprint % 2 == 0,
                apps,
                new_volumes,
                fingerprint
            }
        ),
        any::<u64>().prop_map(|incarnation| Change::SkipIds { incarnation }),
        uniform2(vec(any::<u32>().prop_map(NodeId), 0..3))
            .prop_map(|[added, removed]| Change::AwaitNodes { added, removed }),
        (volume_file(), any::<u64>().prop_map(Bytes)).prop_map(|(VolumeFile { key, node, generation }, size)| {
            Change::RecordVolume { key, generation, node, size }
        }),
        word().prop_map(|key| Change::RemoveVolume { key }),
        volume_file().prop_map(Change::ForgetReplaced),
        start.prop_map(|start| Change::StartOperation(Box::new(start))),
        step.prop_map(Change::AdvanceOperation),
        id().prop_map(|id| Change::CancelOperation { id }),
        (of(adopted), btree_map(word(), volume(), 0..3))
            .prop_map(|(revision, volumes)| Change::Adopt { revision, volumes }),
        unknown_node().prop_map(Change::AdoptNode),
        unknown_node().prop_map(Change::RejectNode),
    ]
    .boxed()
}
