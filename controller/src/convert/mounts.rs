//! Secrets and volumes in the Raft log.

use std::collections::BTreeMap;

use bellows_core::model::SealedSecret;
use bellows_core::model::secrets::SecretVersion;
use bellows_core::model::volumes::VolumeRecord;
use bellows_proto::log::{StoredSecret, StoredVolume};
use bellows_types::{Bytes, NodeId, Timestamp};

type Secrets = BTreeMap<String, Vec<SecretVersion>>;

pub(super) fn secrets_to_log(secrets: &Secrets) -> Vec<StoredSecret> {
    let all = secrets.iter().flat_map(|(key, versions)| versions.iter().map(move |one| (key, one)));
    all.map(|(key, one)| StoredSecret {
        key: key.clone(),
        version: one.version,
        sealed: one.value.0.clone(),
        at_unix_ms: one.at.0,
    })
    .collect()
}

pub(super) fn secrets_from_log(stored: Vec<StoredSecret>) -> Secrets {
    let mut secrets = Secrets::new();
    for StoredSecret { key, version, sealed, at_unix_ms } in stored {
        secrets.entry(key).or_default().push(SecretVersion {
            version,
            value: SealedSecret(sealed),
            at: Timestamp(at_unix_ms),
        });
    }
    secrets
}

pub(super) fn volume_to_log((key, volume): (&String, &Option<VolumeRecord>)) -> StoredVolume {
    let (node, size_bytes, paused_by) =
        volume.map(|one| (one.node.0, one.size.0, one.paused_by.map(Into::into))).unwrap_or_default();
    StoredVolume { key: key.clone(), node, size_bytes, paused_by }
}

pub(super) fn volume_from_log(
    StoredVolume { key, node, size_bytes, paused_by }: StoredVolume,
) -> (String, Option<VolumeRecord>) {
    (
        key,
        (node > 0).then(|| VolumeRecord {
            node: NodeId(node),
            size: Bytes(size_bytes),
            paused_by: paused_by.map(Into::into),
        }),
    )
}
