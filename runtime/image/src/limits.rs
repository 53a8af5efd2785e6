//! Limits for images: above what real images need, below what harms a node.

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// Limit for `/etc/passwd` and for `/etc/group`: 4 MiB, or 40,000 users.
pub(super) const ACCOUNTS_BYTES: u64 = 4 * MIB;

/// Limits for one image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImageLimits {
    /// A manifest, index or config, which is parsed in memory: 4 MiB, as in registries.
    pub metadata_bytes: u64,
    /// One stored (compressed) blob: 16 GiB. The largest machine-learning images have layers of about 10 GiB.
    pub blob_bytes: u64,
    /// All layers unpacked: 64 GiB, four times the largest blob.
    pub unpacked_bytes: u64,
    /// Unpacked size of a layer divided by its stored size: 200. Programs compress about 3:1, logs and sparse disks 20:1. Deflate's maximum is 1032:1.
    pub ratio: u64,
    /// The ratio is ignored for layers below this unpacked size: 64 MiB.
    pub ratio_free_bytes: u64,
    /// Files, directories and links of all layers: 2 million. A full desktop distribution has 400,000. Each takes about 200 bytes of memory while unpacking.
    pub inodes: u64,
    /// Tree nodes visited while resolving paths and whiteouts of an image: 128 million, which takes about 30 s. Real images need about 10 per inode. Chains of
    /// symbolic links to long paths could need 80,000.
    pub tree_steps: u64,
    /// 127, as in Docker. Layers are merged into one tree, so overlayfs sets no limit.
    pub layers: usize,
    /// Bytes of a path: 4,095, PATH_MAX without the final NUL.
    pub path_bytes: usize,
    /// Bytes of a path component: 255, NAME_MAX.
    pub name_bytes: usize,
    /// Components of a path: 256. The deepest real trees (node_modules) have about 30.
    pub path_depth: usize,
    /// Headers before an entry (long names, PAX records, sparse maps), which are kept in memory: 1 MiB.
    pub header_bytes: u64,
    /// Extended attributes of an entry: 64 KiB, the kernel's limit for one value.
    pub xattr_bytes: usize,
    /// Members of an archive with an image: 16,384. `docker save` writes three for each layer.
    pub archive_members: usize,
}

impl Default for ImageLimits {
    fn default() -> Self {
        Self {
            metadata_bytes: 4 * MIB,
            blob_bytes: 16 * GIB,
            unpacked_bytes: 64 * GIB,
            ratio: 200,
            ratio_free_bytes: 64 * MIB,
            inodes: 2_000_000,
            tree_steps: 64 * 2_000_000,
            layers: 127,
            path_bytes: 4_095,
            name_bytes: 255,
            path_depth: 256,
            header_bytes: MIB,
            xattr_bytes: usize::try_from(64 * KIB).expect("64 KiB fits any usize"),
            archive_members: 16_384,
        }
    }
}
