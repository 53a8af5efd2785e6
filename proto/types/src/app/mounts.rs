//! Files, secrets, volumes and folders that are added to an image's file system.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::bounds::{self, is_name};
pub use super::files::FileMount;
use super::validate::{NAME_RULE, Validator};
use super::{AppSpec, Scale};
use crate::units::Bytes;

pub const SECRETS_FOLDER: &str = "/run/secrets";
pub const SECRET_SIGNALS: [&str; 5] = ["HUP", "USR1", "USR2", "WINCH", "none"];
const PLACEHOLDER: &str = "{secret}";
const URL_PLACEHOLDER: &str = "{secret:url}";
pub const MAX_SECRET_BYTES: usize = 512 << 10;
/// Enough for a small database beside the 1 GiB that PostgreSQL allows its log.
pub const DEFAULT_VOLUME_BYTES: u64 = 4 << 30;
/// Each mount is a descriptor in the request to the launcher. Secrets have the same limit, counted separately.
const MAX_MOUNTS: usize = 32;
/// Images declare these only to get a fast or writable folder. A volume would cost them their rolling releases.
pub const TEMPORARY_FOLDERS: [&str; 4] = ["/tmp", "/var/tmp", "/run", "/var/run"];

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mounts {
    pub files: Vec<FileMount>,
    pub secrets: Vec<SecretMount>,
    pub volumes: Vec<VolumeMount>,
    pub host_folders: Vec<HostFolder>,
    pub tmpfs: Vec<TmpfsMount>,
}

/// A secret as a file or as a variable.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretMount {
    pub name: String,
    /// Set by the controller. 0 with a `signal`: read it with [`AppSpec::secrets`].
    pub fixed_version: u32,
    /// Name in [`SECRETS_FOLDER`]. Empty with `env`.
    pub file: String,
    pub env: String,
    pub mode: u32,
    /// `USER[:GROUP]` of the image. Empty: the app's user.
    pub owner: String,
    /// One of [`SECRET_SIGNALS`]. Empty: a change replaces the replicas.
    pub signal: String,
    /// The value of `env`, with a placeholder for the secret. Empty: the secret alone.
    #[serde(default)]
    pub template: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeMount {
    pub name: String,
    pub path: String,
    /// Several replicas may use it at once, also those of other apps.
    pub shared: bool,
    #[serde(default)]
    pub read_only: bool,
    /// An empty volume does not get the image's files.
    #[serde(default)]
    pub no_copy: bool,
    #[serde(default)]
    pub on_new_image: OnNewImage,
    /// `USER[:GROUP]` of the image who gets the volume while it is empty. Empty: a user who can write there.
    #[serde(default)]
    pub owner: String,
    /// Patterns of the files that stay when the volume's source lacks them.
    #[serde(default)]
    pub gitignore: Vec<String>,
    #[serde(default)]
    pub on_conflict: OnConflict,
    /// Git has the other files of the source, so the volume may lose them.
    #[serde(default)]
    pub tracked: bool,
    /// Names the copy of the source. An ignored file that it has had before was deleted by its author.
    #[serde(default)]
    pub checkout: String,
}

/// What happens when the source of a volume changes or deletes a file that the app has written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnConflict {
    /// The rollout stops, and the volume stays as it is.
    #[default]
    Stop,
    /// The app's version stays.
    Keep,
    /// The app's version is renamed.
    Replace,
}

/// What happens when a new image has other files at the path of a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnNewImage {
    /// The volume hides them.
    #[default]
    Keep,
    /// The replica does not start.
    Stop,
    /// The files that have changed are written into the volume.
    Update,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostFolder {
    /// On the node.
    pub source: String,
    pub path: String,
    pub writable: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TmpfsMount {
    pub path: String,
    pub size_bytes: u64,
}

/// Returns whether a path is absolute, not the root, and without empty parts, `.` and `..`.
pub fn is_mount_path(path: &str) -> bool {
    path.len() <= 1_024 && path.strip_prefix('/').is_some_and(|rest| rest.split('/').all(is_file_name))
}

pub fn is_file_name(name: &str) -> bool {
    !matches!(name, "" | "." | "..") && name.len() <= 255 && !name.contains(['/', '\0'])
}

/// Returns whether `path` is `folder` or lies below it.
pub fn is_within(path: &str, folder: &str) -> bool {
    path.strip_prefix(folder.trim_end_matches('/')).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

pub fn is_secret_template(text: &str) -> bool {
    (text.contains(PLACEHOLDER) || text.contains(URL_PLACEHOLDER)) && !text.contains('\0')
}

/// Returns the value of a secret's variable. Placeholders within the secret itself stay as they are.
pub fn fill_template(template: &str, secret: &str) -> String {
    if template.is_empty() {
        return secret.to_owned();
    }
    // These are the unreserved characters of RFC 3986, which mean the same in each part of a URL.
    let encode = |byte: u8| match byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    let encoded: String = secret.bytes().map(encode).collect();
    template.split(PLACEHOLDER).map(|part| part.replace(URL_PLACEHOLDER, &encoded)).collect::<Vec<_>>().join(secret)
}

impl Mounts {
    pub fn has_writable_host_folder(&self) -> bool {
        self.host_folders.iter().any(|folder| folder.writable)
    }

    /// Returns whether nothing but the app's strategy keeps two replicas from writing to the same files.
    pub fn writes_to_shared_storage(&self) -> bool {
        self.has_writable_host_folder() || self.volumes.iter().any(|volume| volume.shared && !volume.read_only)
    }

    pub fn has_one_writer(&self) -> bool {
        self.volumes.iter().any(|volume| !volume.shared)
    }

    /// Returns each path in the replica with the name of its field.
    pub fn paths(&self) -> Vec<(String, &str)> {
        let lists: [(_, Vec<&str>); 4] = [
            ("volumes", self.volumes.iter().map(|mount| &*mount.path).collect()),
            ("host_folders", self.host_folders.iter().map(|mount| &*mount.path).collect()),
            ("tmpfs", self.tmpfs.iter().map(|mount| &*mount.path).collect()),
            ("files", self.files.iter().map(|mount| &*mount.path).collect()),
        ];
        lists
            .into_iter()
            .flat_map(|(list, paths)| {
                paths.into_iter().enumerate().map(move |(index, path)| (format!("{list}[{index}].path"), path))
            })
            .collect()
    }

    /// Returns whether the folder has the path of a volume. It is then written into that volume, and not mounted.
    pub fn is_source_of_volume(&self, file: &FileMount) -> bool {
        file.entries.is_some() && self.volumes.iter().any(|volume| volume.path == file.path)
    }

    /// Returns whether the volume follows a folder or the image.
    pub fn has_source(&self, volume: &VolumeMount) -> bool {
        volume.on_new_image == OnNewImage::Update || self.files.iter().any(|file| file.path == volume.path)
    }

    pub fn has_any_source(&self) -> bool {
        self.volumes.iter().any(|volume| self.has_source(volume))
    }

    /// Returns whether something is mounted at this path, or at a folder that contains it.
    pub fn covers(&self, path: &str) -> bool {
        self.paths().iter().any(|(_, mounted)| is_within(path, mounted))
    }

    fn validate_paths(&self, validator: &mut Validator) {
        let mut paths = self.paths();
        for (index, _) in self.files.iter().enumerate().filter(|(_, file)| self.is_source_of_volume(file)) {
            paths.retain(|(field, _)| *field != format!("files[{index}].path"));
        }
        if let Some((field, _)) = paths.get(MAX_MOUNTS) {
            return validator.reject(
                field,
                format!("an app has at most {MAX_MOUNTS} mounts"),
                "put some files into the image",
            );
        }
        for (index, (field, path)) in paths.iter().enumerate() {
            let reserved = ["/proc", "/sys", "/dev", SECRETS_FOLDER].into_iter().find(|folder| is_within(path, folder));
            let problem = if !is_mount_path(path) {
                "is not an absolute path without `.`, `..` and a final slash".to_owned()
            } else if let Some(folder) = reserved {
                format!("is in {folder}, which Bellows provides")
            } else if let Some((other, _)) = paths[..index].iter().find(|(_, other)| other == path) {
                format!("is also {other}")
            } else if let Some(file) = self
                .files
                .iter()
                .find(|file| file.entries.is_none() && file.path != *path && is_within(path, &file.path))
            {
                format!("is below the file {}", file.path)
            } else {
                continue;
            };
            validator.reject(field, format!("{path:?} {problem}"), "choose another path, for example /srv/data");
        }
    }
}

impl AppSpec {
    pub fn volumes(&self) -> &[VolumeMount] {
        &self.template.main.mounts.volumes
    }

    pub fn volume_size(&self, name: &str) -> Bytes {
        self.volume_sizes.get(name).copied().unwrap_or_default()
    }

    pub fn add_volume(&mut self, mount: VolumeMount, size: Bytes) {
        self.volume_sizes.insert(mount.name.clone(), size);
        self.template.main.mounts.volumes.push(mount);
    }

    /// Returns whether the spec says what this folder is: a mount, or disposable.
    pub fn declares_folder(&self, path: &str) -> bool {
        self.template.main.mounts.covers(path) || self.disposable.iter().any(|folder| is_within(path, folder))
    }

    /// Returns whether this is a run that may use the volume beside its one writer.
    pub fn joins_writer_of(&self, volume: &str) -> bool {
        self.run_options().is_some() && self.volumes().iter().any(|mount| mount.name == volume && mount.shared)
    }

    /// Returns the most replicas that the spec allows.
    pub fn most_replicas(&self) -> u32 {
        match &self.scale {
            Scale::Fixed { replicas } => *replicas,
            Scale::Auto(bounds) => bounds.highest_max(),
        }
    }

    /// Takes over the mounts of another spec, with their sizes and versions.
    pub fn with_mounts_of(mut self, other: &Self) -> Self {
        self.volume_sizes.clone_from(&other.volume_sizes);
        self.signalled_secrets.clone_from(&other.signalled_secrets);
        self.with_template(|template| template.main.mounts.clone_from(&other.template.main.mounts))
    }

    /// Returns each mount of a secret with its version.
    pub fn secrets(&self) -> impl Iterator<Item = (&SecretMount, u32)> {
        self.template.main.mounts.secrets.iter().map(|mount| {
            let signalled = self.signalled_secrets.get(&mount.name).filter(|_| !mount.signal.is_empty());
            (mount, signalled.copied().unwrap_or(mount.fixed_version))
        })
    }

    /// Changes the template unless all mounts of the secret have a signal.
    pub fn set_secret_version(&mut self, name: &str, version: u32) {
        for mount in self.template.main.mounts.secrets.iter_mut().filter(|mount| mount.name == name) {
            if mount.signal.is_empty() {
                mount.fixed_version = version;
            } else {
                self.signalled_secrets.insert(name.to_owned(), version);
            }
        }
    }

    pub(super) fn validate_mounts(&self, validator: &mut Validator) {
        self.template.main.mounts.validate_paths(validator);
        self.validate_secrets(validator);
        self.validate_disposable(validator);
        for (index, file) in self.template.main.mounts.files.iter().enumerate() {
            file.validate(validator, &format!("files[{index}]"));
        }
        let mut names = BTreeSet::new();
        for (index, VolumeMount { name, .. }) in self.volumes().iter().enumerate() {
            let field = format!("volumes[{index}]");
            validator.require(is_name(name), &field, format!("{name:?} is not a valid name"), NAME_RULE);
            validator.require(names.insert(name), &field, format!("volume {name} is mounted twice"), "remove one");
            validator.require_range(bounds::VOLUME_BYTES, &field, self.volume_size(name).0, Bytes);
        }
        for (index, HostFolder { source, .. }) in self.template.main.mounts.host_folders.iter().enumerate() {
            let problem = format!("{source:?} is not an absolute path without `.` and `..`");
            validator.require(
                is_mount_path(source),
                &format!("host_folders[{index}].source"),
                problem,
                "use a path like /srv/media",
            );
        }
        for (index, tmpfs) in self.template.main.mounts.tmpfs.iter().enumerate() {
            validator.require_range(bounds::SHM_BYTES, &format!("tmpfs[{index}].size"), tmpfs.size_bytes, Bytes);
        }
        let field = if matches!(self.scale, Scale::Fixed { .. }) { "replicas" } else { "policy.max" };
        let most = self.most_replicas();
        let problem = format!("{most} replicas cannot use a volume with one writer");
        validator.require(
            most <= 1 || !self.template.main.mounts.has_one_writer(),
            field,
            problem,
            "use 1, or keep the data in a database and remove the volume",
        );
    }

    fn validate_disposable(&self, validator: &mut Validator) {
        if self.disposable.len() > MAX_MOUNTS {
            let problem = format!("has more than {MAX_MOUNTS} elements");
            return validator.reject("disposable", problem, "name a folder that contains several of them");
        }
        for (index, path) in self.disposable.iter().enumerate() {
            let field = format!("disposable[{index}]");
            let problem = format!("{path:?} is not an absolute path without `.`, `..` and a final slash");
            validator.require(is_mount_path(path), &field, problem, "use a path like /var/cache/app");
            let is_volume = self.volumes().iter().any(|volume| volume.path == *path);
            validator.require(!is_volume, &field, format!("{path:?} is also a volume"), "remove one of them");
        }
    }

    fn validate_secrets(&self, validator: &mut Validator) {
        if self.template.main.mounts.secrets.len() > MAX_MOUNTS {
            return validator.reject(
                "secrets",
                format!("has more than {MAX_MOUNTS} elements"),
                "combine some in one file",
            );
        }
        let mut targets = BTreeSet::new();
        for (index, SecretMount { name, file, env, signal, template, .. }) in
            self.template.main.mounts.secrets.iter().enumerate()
        {
            let field = format!("secrets[{index}]");
            validator.require(is_name(name), &field, format!("{name:?} is not a valid name"), NAME_RULE);
            let is_valid = match env.is_empty() {
                true => is_file_name(file) && (signal.is_empty() || SECRET_SIGNALS.contains(&signal.as_str())),
                false => !env.contains(['=', '\0']) && file.is_empty() && signal.is_empty(),
            };
            validator.require(
                is_valid,
                &field,
                "is neither a valid file nor a valid variable",
                "set `env` alone, or `file` with an optional `signal`",
            );
            validator.require(
                template.is_empty() || (!env.is_empty() && is_secret_template(template)),
                &format!("{field}.template"),
                "needs `env`, and a place for the secret",
                "use for example \"postgres://app:{secret:url}@db/app\"",
            );
            let is_unique = targets.insert((file, env)) && !self.template.main.env.contains_key(env);
            validator.require(is_unique, &field, format!("{file}{env} is set twice"), "remove one");
        }
    }
}

#[cfg(feature = "wire")]
pub(super) use wire::changing_values;

#[cfg(feature = "wire")]
mod wire {
    use std::collections::BTreeMap;

    use bellows_proto::types as proto;

    use super::{AppSpec, Bytes, HostFolder, Mounts, OnConflict, OnNewImage, SecretMount, TmpfsMount, VolumeMount};

    /// Returns `AppSpec::volume_sizes` and `AppSpec::signalled_secrets`.
    pub(in crate::app) fn changing_values(spec: &proto::AppSpec) -> (BTreeMap<String, Bytes>, BTreeMap<String, u32>) {
        let volumes = spec.mounts.iter().flat_map(|mounts| &mounts.volumes);
        let signalled = spec.mounts.iter().flat_map(|mounts| &mounts.secrets).filter(|mount| !mount.signal.is_empty());
        (
            volumes.map(|mount| (mount.name.clone(), Bytes(mount.size_bytes))).collect(),
            signalled.map(|mount| (mount.name.clone(), mount.version)).collect(),
        )
    }

    impl AppSpec {
        /// Absent without mounts: see `AppSpec::digest`.
        pub(in crate::app) fn mounts_to_wire(&self) -> Option<proto::Mounts> {
            let mounts = Some(&self.template.main.mounts).filter(|mounts| **mounts != Mounts::default())?;
            let Mounts { files, volumes, host_folders, tmpfs, secrets: _ } = mounts.clone();
            let secret = |(mount, version): (&SecretMount, u32)| {
                let SecretMount { name, file, env, mode, owner, signal, template, fixed_version: _ } = mount.clone();
                proto::SecretMount { name, version, file, env, mode, owner, signal, template }
            };
            let volume = |mount: VolumeMount| proto::VolumeMount {
                size_bytes: self.volume_size(&mount.name).0,
                name: mount.name,
                path: mount.path,
                shared: mount.shared,
                read_only: mount.read_only,
                no_copy: mount.no_copy,
                owner: mount.owner,
                gitignore: mount.gitignore,
                tracked: mount.tracked,
                checkout: mount.checkout,
                on_new_image: i32::from(match mount.on_new_image {
                    OnNewImage::Keep => proto::OnNewImage::Unspecified,
                    OnNewImage::Stop => proto::OnNewImage::Stop,
                    OnNewImage::Update => proto::OnNewImage::Update,
                }),
                on_conflict: i32::from(match mount.on_conflict {
                    OnConflict::Stop => proto::OnConflict::Unspecified,
                    OnConflict::Keep => proto::OnConflict::Keep,
                    OnConflict::Replace => proto::OnConflict::Replace,
                }),
            };
            let folder = |HostFolder { source, path, writable }| proto::HostFolder { source, path, writable };
            let in_memory = |TmpfsMount { path, size_bytes }| proto::TmpfsMount { path, size_bytes };
            Some(proto::Mounts {
                files: files.into_iter().map(Into::into).collect(),
                secrets: self.secrets().map(secret).collect(),
                volumes: volumes.into_iter().map(volume).collect(),
                host_folders: host_folders.into_iter().map(folder).collect(),
                tmpfs: tmpfs.into_iter().map(in_memory).collect(),
            })
        }
    }

    impl From<proto::Mounts> for Mounts {
        fn from(mounts: proto::Mounts) -> Self {
            let secret = |proto::SecretMount { name, version, file, env, mode, owner, signal, template }| {
                let fixed_version = if signal.is_empty() { version } else { 0 };
                SecretMount { name, fixed_version, file, env, mode, owner, signal, template }
            };
            let volume = |mount: proto::VolumeMount| VolumeMount {
                on_new_image: match mount.on_new_image() {
                    proto::OnNewImage::Unspecified => OnNewImage::Keep,
                    proto::OnNewImage::Stop => OnNewImage::Stop,
                    proto::OnNewImage::Update => OnNewImage::Update,
                },
                on_conflict: match mount.on_conflict() {
                    proto::OnConflict::Unspecified => OnConflict::Stop,
                    proto::OnConflict::Keep => OnConflict::Keep,
                    proto::OnConflict::Replace => OnConflict::Replace,
                },
                name: mount.name,
                path: mount.path,
                shared: mount.shared,
                read_only: mount.read_only,
                no_copy: mount.no_copy,
                owner: mount.owner,
                gitignore: mount.gitignore,
                tracked: mount.tracked,
                checkout: mount.checkout,
            };
            let folder = |proto::HostFolder { source, path, writable }| HostFolder { source, path, writable };
            let in_memory = |proto::TmpfsMount { path, size_bytes }| TmpfsMount { path, size_bytes };
            Self {
                files: mounts.files.into_iter().map(Into::into).collect(),
                secrets: mounts.secrets.into_iter().map(secret).collect(),
                volumes: mounts.volumes.into_iter().map(volume).collect(),
                host_folders: mounts.host_folders.into_iter().map(folder).collect(),
                tmpfs: mounts.tmpfs.into_iter().map(in_memory).collect(),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::fill_template;

    #[test]
    fn a_secret_is_put_into_its_template_once() {
        assert_eq!(fill_template("", "a{secret}"), "a{secret}");
        assert_eq!(fill_template("db://u:{secret:url}@db", "p@s/ß +"), "db://u:p%40s%2F%C3%9F%20%2B@db");
        assert_eq!(fill_template("{secret},{secret},{}", "{secret:url}"), "{secret:url},{secret:url},{}");
    }
}
