//! A directory of certificates, reloaded when its files change. If a new certificate is invalid, the previous one stays in use and an error
//! is logged.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use bellows_proto::node::IngressCertificate;
use bellows_types::error_chain;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::certificate::{Certificate, TlsError};

#[derive(Debug)]
pub(super) struct CertificateStore {
    directory: PathBuf,
    default: Option<String>,
    certificates: RwLock<CertificateIndex>,
    files: Mutex<FileStamps>,
}

/// Modification time (s, ns), size, inode and mode of each file when it was read.
type FileStamps = BTreeMap<PathBuf, (i64, i64, u64, u64, u32)>;

#[derive(Debug, Default)]
struct CertificateIndex {
    by_path: BTreeMap<PathBuf, Arc<Certificate>>,
    by_host: BTreeMap<String, Arc<CertifiedKey>>,
    default: Option<Arc<CertifiedKey>>,
}

impl CertificateStore {
    /// Reads the directory. Logs and leaves out invalid certificates, so that one forgotten file does not take all hosts away. Fails if no
    /// certificate is valid.
    pub(super) fn read(directory: &Path, default: Option<String>) -> Result<Self, TlsError> {
        let files = stat_files(directory)?;
        let mut by_path = BTreeMap::new();
        let mut invalid = Vec::new();
        for path in certificate_paths(&files) {
            match Certificate::read(path) {
                Ok(certificate) => drop(by_path.insert(path.clone(), Arc::new(certificate))),
                Err(error) => invalid.push(error),
            }
        }
        if by_path.is_empty() {
            let empty = || TlsError::EmptyDirectory { path: directory.to_owned() };
            return Err(invalid.into_iter().next().unwrap_or_else(empty));
        }
        for error in invalid {
            tracing::error!(error = error_chain(&error), "invalid certificate: it is not used");
        }
        check_default(directory, &files, default.as_deref())?;
        let index = CertificateIndex::new(by_path, default.as_deref());
        Ok(Self {
            directory: directory.to_owned(),
            default,
            certificates: RwLock::new(index),
            files: Mutex::new(files),
        })
    }

    /// Reads changed files.
    pub(super) fn reload(&self) {
        let now = match stat_files(&self.directory) {
            Ok(now) => now,
            Err(error) => return log_unchanged(&error),
        };
        let mut files = self.files.lock().unwrap_or_else(PoisonError::into_inner);
        if *files == now {
            return;
        }
        let before = std::mem::replace(&mut *files, now);
        if let Err(error) = check_default(&self.directory, &files, self.default.as_deref()) {
            return log_unchanged(&error);
        }
        let index = CertificateIndex::new(self.read_changed(&before, &files), self.default.as_deref());
        *self.certificates.write().unwrap_or_else(PoisonError::into_inner) = index;
    }

    fn read_changed(&self, before: &FileStamps, now: &FileStamps) -> BTreeMap<PathBuf, Arc<Certificate>> {
        let current = self.certificates.read().unwrap_or_else(PoisonError::into_inner);
        let mut by_path = BTreeMap::new();
        for path in certificate_paths(now) {
            let previous = current.by_path.get(path);
            let key = path.with_extension("key");
            let unchanged = before.get(path) == now.get(path) && before.get(&key) == now.get(&key);
            let certificate = match previous.filter(|_| unchanged) {
                Some(certificate) => Some(certificate.clone()),
                None => read_or_keep(path, previous),
            };
            by_path.extend(certificate.map(|certificate| (path.clone(), certificate)));
        }
        by_path
    }

    pub(super) fn first_to_end(&self) -> Option<IngressCertificate> {
        let index = self.certificates.read().unwrap_or_else(PoisonError::into_inner);
        let (path, certificate) = index.by_path.iter().min_by_key(|(_, certificate)| certificate.ends_unix_ms)?;
        Some(IngressCertificate { path: path.display().to_string(), ends_unix_ms: certificate.ends_unix_ms })
    }

    fn find(&self, host: Option<&str>) -> Option<Arc<CertifiedKey>> {
        let index = self.certificates.read().unwrap_or_else(PoisonError::into_inner);
        let exact = |host: &str| index.by_host.get(&host.to_ascii_lowercase()).cloned();
        let wildcard = |host: &str| exact(&format!("*.{}", host.split_once('.')?.1));
        host.and_then(|host| exact(host).or_else(|| wildcard(host))).or_else(|| index.default.clone())
    }
}

fn log_unchanged(error: &TlsError) {
    tracing::error!(error = error_chain(error), "cannot reload certificates: the previous ones stay in use");
}

fn read_or_keep(path: &Path, previous: Option<&Arc<Certificate>>) -> Option<Arc<Certificate>> {
    match Certificate::read(path) {
        Ok(certificate) => {
            let names = certificate.names.join(", ");
            tracing::info!(certificate = %path.display(), names, "loaded a certificate");
            Some(Arc::new(certificate))
        }
        Err(error) => {
            let result = if previous.is_some() { "the previous one stays in use" } else { "it is not used" };
            tracing::error!(error = error_chain(&error), "invalid certificate: {result}");
            previous.cloned()
        }
    }
}

/// Fails if the default certificate does not exist. An invalid one is only left out, like any other.
fn check_default(directory: &Path, files: &FileStamps, default: Option<&str>) -> Result<(), TlsError> {
    let Some(name) = default else { return Ok(()) };
    if certificate_paths(files).any(|path| certificate_name(path) == name) {
        return Ok(());
    }
    let available = certificate_paths(files).map(|path| certificate_name(path)).collect::<Vec<_>>().join(", ");
    Err(TlsError::NoDefault { path: directory.to_owned(), name: name.to_owned(), available })
}

fn certificate_name(path: &Path) -> String {
    path.file_stem().unwrap_or_default().to_string_lossy().into_owned()
}

impl CertificateIndex {
    fn new(by_path: BTreeMap<PathBuf, Arc<Certificate>>, default: Option<&str>) -> Self {
        let chosen = match default {
            None => by_path.values().next().filter(|_| by_path.len() == 1),
            Some(name) => by_path.iter().find(|(path, _)| certificate_name(path) == name).map(|(_, one)| one),
        };
        let chosen = chosen.map(|certificate| certificate.key.clone());
        let mut by_host = BTreeMap::new();
        for certificate in by_path.values() {
            for host in &certificate.names {
                by_host.entry(host.clone()).or_insert_with(|| certificate.key.clone());
            }
        }
        Self { by_path, by_host, default: chosen }
    }
}

impl ResolvesServerCert for CertificateStore {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.find(hello.server_name())
    }
}

fn stat_files(directory: &Path) -> Result<FileStamps, TlsError> {
    let failed = |source| TlsError::Directory { path: directory.to_owned(), source };
    let mut files = FileStamps::new();
    for entry in std::fs::read_dir(directory).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        let relevant = path.extension().is_some_and(|end| end == "crt" || end == "key");
        // Follows symbolic links, which tools use to replace files atomically. A file that vanishes meanwhile is ignored.
        if let Some(file) = std::fs::metadata(&path).ok().filter(|file| relevant && file.is_file()) {
            files.insert(path, (file.mtime(), file.mtime_nsec(), file.size(), file.ino(), file.mode()));
        }
    }
    Ok(files)
}

fn certificate_paths(files: &FileStamps) -> impl Iterator<Item = &PathBuf> {
    files.keys().filter(|path| path.extension().is_some_and(|end| end == "crt"))
}
