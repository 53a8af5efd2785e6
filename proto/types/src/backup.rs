//! What a backup is of, which file it may replace, and into which volume it may be restored.
//!
//! The backup of a volume is a sequence of zstd frames. Bellows keeps its own records in skippable frames, which `zstd` ignores.
//!
//! ```text
//!   [BackupLabel]  SparseHeader  frames...     since feature level 12
//!   [BackupLabel]  one frame with its size     before
//! ```
//!
//! The command adds the label, and removes it before an upload. Backups of version 0.4 and older have none.

use crate::ids::VolumeId;
use crate::time::Timestamp;
use crate::units::Bytes;

/// One of the 16 numbers that begin a skippable frame (RFC 8878).
const SKIPPABLE_FRAME: [u8; 4] = 0x184D_2A5B_u32.to_le_bytes();
/// That number and the length.
const FRAME_HEADER_BYTES: usize = 8;

/// Returns a frame that zstd decoders ignore. The content is a short record.
pub fn skippable_frame(content: &[u8]) -> Vec<u8> {
    [&SKIPPABLE_FRAME[..], &(content.len() as u32).to_le_bytes(), content].concat()
}

/// Returns the content of a skippable frame, or `None` if `bytes` do not begin with a whole one.
pub fn skippable_content(bytes: &[u8]) -> Option<&[u8]> {
    let (length, rest) = bytes.strip_prefix(&SKIPPABLE_FRAME)?.split_first_chunk()?;
    rest.get(..u32::from_le_bytes(*length) as usize)
}

/// Begins a backup whose unused ranges are written and read without being compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SparseHeader {
    /// Of the volume's file.
    pub size: Bytes,
}

impl SparseHeader {
    pub const BYTES: usize = 24;
    const MAGIC: &[u8; 8] = b"BLWSVOL2";

    pub fn parse(backup: &[u8]) -> Option<Self> {
        let size = skippable_content(backup)?.strip_prefix(Self::MAGIC)?.try_into().ok()?;
        Some(Self { size: Bytes(u64::from_be_bytes(size)) })
    }

    pub fn to_bytes(self) -> Vec<u8> {
        skippable_frame(&[*Self::MAGIC, self.size.0.to_be_bytes()].concat())
    }
}

/// A cluster, or one of its volumes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupSubject {
    /// For people. Clusters can have the same name.
    pub cluster: String,
    /// Derived from the cluster's certificate authority, so a restored cluster keeps it.
    pub cluster_id: String,
    /// `TENANT/NAME`. `None` for the cluster's state.
    pub volume: Option<String>,
}

impl BackupSubject {
    fn is(&self, other: &Self) -> bool {
        self.cluster_id == other.cluster_id && self.volume == other.volume
    }

    /// Names the subject for a reader who works with `other`.
    pub fn describe_beside(&self, other: &Self) -> String {
        let cluster = &self.cluster;
        match (&self.volume, self.cluster_id == other.cluster_id) {
            (Some(key), true) => format!("volume {key}"),
            (Some(key), false) => format!("volume {key} of another cluster ({cluster})"),
            (None, true) => "this cluster".to_owned(),
            (None, false) => format!("another cluster ({cluster})"),
        }
    }

    /// Returns the names that mean this volume in a command about `target`, shortest first.
    fn names_beside(&self, target: &Self) -> Vec<String> {
        let key = self.volume.as_deref().unwrap_or_default();
        let (tenant, name) = key.split_once('/').unwrap_or_default();
        let has_same_cluster = self.cluster_id == target.cluster_id;
        let target_tenant = target.volume.as_deref().and_then(|key| key.split_once('/')).map(|(tenant, _)| tenant);

        let own_name = (has_same_cluster && target_tenant == Some(tenant)).then(|| name.to_owned());
        let with_tenant = has_same_cluster.then(|| key.to_owned());
        own_name.into_iter().chain(with_tenant).chain([format!("{}/{key}", self.cluster)]).collect()
    }
}

/// Says what a backup is of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupLabel {
    pub subject: BackupSubject,
    /// Tells a volume from a later one with the same name. 0 for a cluster, and for a volume of a release without ids.
    pub volume_id: VolumeId,
    pub time: Timestamp,
}

/// What a new backup does with the backup that has its file name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExistingBackup {
    Replace,
    /// It gets another name, because it may have data that the new backup lacks.
    Keep,
    /// It is of something else, so the file name is probably a mistake.
    Refuse,
}

/// A restore does not name the volume that its backup is of.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the backup is of {origin}, from {time}; nothing was changed. To restore it into {target}, pass --from {from}")]
pub struct OtherVolume {
    origin: String,
    time: String,
    target: String,
    from: String,
}

impl BackupLabel {
    const MAX_BYTES: usize = 1_024;
    const FIRST_LINE: &str = "Bellows volume backup";
    /// The names of tenants and volumes are limited already.
    const MAX_CLUSTER_CHARACTERS: usize = 128;

    /// Returns the frame that begins the backup of a volume. It is text, so that `head` shows it.
    pub fn to_frame(&self) -> Vec<u8> {
        let BackupSubject { cluster, cluster_id, volume } = &self.subject;
        let cluster: String =
            cluster.chars().filter(|one| !one.is_control()).take(Self::MAX_CLUSTER_CHARACTERS).collect();
        let text = format!(
            "{}\ncluster={cluster}\ncluster_id={cluster_id}\nvolume={}\nvolume_id={}\nunix_ms={}\n",
            Self::FIRST_LINE,
            volume.as_deref().unwrap_or_default(),
            self.volume_id.0,
            self.time.0
        );
        skippable_frame(text.as_bytes())
    }

    /// Returns how many bytes [`Self::parse`] needs of a backup that begins like this. A pipe may not have more yet.
    pub fn bytes_to_read(beginning: &[u8]) -> usize {
        let length = beginning.strip_prefix(&SKIPPABLE_FRAME).and_then(<[u8]>::first_chunk);
        length.map_or(0, |length| FRAME_HEADER_BYTES + Self::MAX_BYTES.min(u32::from_le_bytes(*length) as usize))
    }

    /// Returns the label at the beginning of a volume's backup, and the length of its frame.
    pub fn parse(backup: &[u8]) -> Option<(Self, usize)> {
        let content = skippable_content(backup)?;
        let text = std::str::from_utf8(content).ok()?.strip_prefix(Self::FIRST_LINE)?;
        let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
        let subject = BackupSubject {
            cluster: field("cluster")?.to_owned(),
            cluster_id: field("cluster_id")?.to_owned(),
            volume: Some(field("volume")?.to_owned()),
        };
        let volume_id = VolumeId(field("volume_id")?.parse().ok()?);
        let time = Timestamp(field("unix_ms")?.parse().ok()?);
        Some((Self { subject, volume_id, time }, FRAME_HEADER_BYTES + content.len()))
    }

    /// Decides about the backup whose file this one is about to get. `None` stands for one without a label.
    pub fn decide_about(&self, existing: Option<&Self>) -> ExistingBackup {
        match existing {
            Some(old) if !old.subject.is(&self.subject) => ExistingBackup::Refuse,
            Some(old) if old.volume_id == self.volume_id && old.time <= self.time => ExistingBackup::Replace,
            _ => ExistingBackup::Keep,
        }
    }

    /// Permits a restore into the volume of the same name, or into any volume if `from` names this backup's own.
    ///
    /// The volume's id does not count: a volume that was removed by mistake comes back under its name.
    pub fn check_restore(&self, target: &BackupSubject, from: Option<&str>) -> Result<(), OtherVolume> {
        let mut names = self.subject.names_beside(target);
        if from.map_or(self.subject.is(target), |from| names.iter().any(|name| name == from)) {
            return Ok(());
        }
        Err(OtherVolume {
            origin: self.subject.describe_beside(target),
            time: self.time.utc(),
            target: target.describe_beside(target),
            from: names.swap_remove(0),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All clusters have the name `main`.
    fn label(cluster_id: &str, volume: &str, volume_id: u64, time: u64) -> BackupLabel {
        let volume = (!volume.is_empty()).then(|| volume.to_owned());
        let subject = BackupSubject { cluster: "main".to_owned(), cluster_id: cluster_id.to_owned(), volume };
        BackupLabel { subject, volume_id: VolumeId(volume_id), time: Timestamp(time) }
    }

    #[test]
    fn only_an_older_backup_of_the_same_thing_is_replaced() {
        let new = label("a", "shop/data", 7, 100);
        for (existing, expected) in [
            (Some(label("a", "shop/data", 7, 99)), ExistingBackup::Replace),
            (Some(label("a", "shop/data", 7, 101)), ExistingBackup::Keep),
            (Some(label("a", "shop/data", 6, 99)), ExistingBackup::Keep),
            (None, ExistingBackup::Keep),
            (Some(label("a", "blog/data", 7, 99)), ExistingBackup::Refuse),
            (Some(label("b", "shop/data", 7, 99)), ExistingBackup::Refuse),
            (Some(label("a", "", 0, 99)), ExistingBackup::Refuse),
        ] {
            assert_eq!(new.decide_about(existing.as_ref()), expected, "{existing:?}");
        }
    }

    #[test]
    fn a_restore_elsewhere_must_name_all_that_differs() {
        let backup = label("a", "shop/data", 7, 0);
        for (cluster_id, volume, from, needed) in [
            ("a", "shop/data", None, None),
            ("a", "shop/data", Some("logs"), Some("data")),
            ("a", "shop/copy", None, Some("data")),
            ("a", "shop/copy", Some("data"), None),
            ("a", "shop/copy", Some("main/shop/data"), None),
            ("a", "blog/data", Some("data"), Some("shop/data")),
            ("a", "blog/data", Some("shop/data"), None),
            ("b", "shop/data", None, Some("main/shop/data")),
            ("b", "shop/data", Some("shop/data"), Some("main/shop/data")),
            ("b", "shop/data", Some("main/shop/data"), None),
        ] {
            let refusal = backup.check_restore(&label(cluster_id, volume, 8, 0).subject, from).err();
            assert_eq!(refusal.map(|refusal| refusal.from).as_deref(), needed, "{cluster_id} {volume} {from:?}");
        }
    }

    #[test]
    fn only_a_whole_label_is_read() {
        let label = label("a", "shop/data", 7, 100);
        let frame = label.to_frame();
        assert_eq!(BackupLabel::parse(&[&frame[..], b"more"].concat()), Some((label, frame.len())));
        assert!((0..frame.len()).all(|length| BackupLabel::parse(&frame[..length]).is_none()));
        assert_eq!(BackupLabel::parse(&SparseHeader { size: Bytes(1) }.to_bytes()), None);
        assert_eq!(SparseHeader::parse(&frame), None);
    }
}
