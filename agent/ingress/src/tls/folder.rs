//! A directory of certificates, reloaded when its files change. If a new certificate is invalid, the previous one stays in use and an error
//! is logged.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bellows_proto::node::IngressCertificate;
use bellows_types::error_chain;

use super::certificate::{Certificate, CertificatePem, TlsError};

#[derive(Debug, Clone)]
pub struct TlsConfig {
    /// Contains NAME.crt and NAME.key for each certificate, in PEM.
    pub directory: PathBuf,
    /// NAME of the certificate for clients that send no host name or an unknown one. Not needed if there is only one certificate.
    pub default: Option<String>,
}

#[derive(Debug)]
pub struct CertificateFolder {
    config: TlsConfig,
    by_path: BTreeMap<PathBuf, LoadedCertificate>,
    files: FileStamps,
}

/// Modification time (s, ns), size, inode and mode of each file when it was read.
type FileStamps = BTreeMap<PathBuf, (i64, i64, u64, u64, u32)>;

#[derive(Debug)]
struct LoadedCertificate {
    pem: CertificatePem,
    parsed: Certificate,
}

impl CertificateFolder {
    /// Reads the directory. Logs and leaves out invalid certificates, so that one forgotten file does not take all hosts away. Fails if no
    /// certificate is valid.
    pub fn read(config: TlsConfig) -> Result<Self, TlsError> {
        let files = stat_files(&config.directory)?;
        let mut by_path = BTreeMap::new();
        let mut invalid = Vec::new();
        for path in certificate_paths(&files) {
            match LoadedCertificate::read(path) {
                Ok(certificate) => drop(by_path.insert(path.clone(), certificate)),
                Err(error) => invalid.push(error),
            }
        }
        if by_path.is_empty() {
            let empty = || TlsError::EmptyDirectory { path: config.directory.clone() };
            return Err(invalid.into_iter().next().unwrap_or_else(empty));
        }
        for error in invalid {
            tracing::error!(error = error_chain(&error), "invalid certificate: it is not used");
        }
        check_default(&config, &files)?;
        Ok(Self { config, by_path, files })
    }

    /// Reads changed files. Returns whether the certificates may have changed.
    pub fn reload(&mut self) -> bool {
        self.try_reload().unwrap_or_else(|error| {
            tracing::error!(error = error_chain(&error), "cannot reload certificates: the previous ones stay in use");
            false
        })
    }

    fn try_reload(&mut self) -> Result<bool, TlsError> {
        let now = stat_files(&self.config.directory)?;
        if self.files == now {
            return Ok(false);
        }
        let before = std::mem::replace(&mut self.files, now);
        check_default(&self.config, &self.files)?;
        let mut earlier = std::mem::take(&mut self.by_path);
        for path in certificate_paths(&self.files) {
            let is_unchanged = |path: &PathBuf| before.get(path) == self.files.get(path);
            let certificate = match earlier.remove(path) {
                Some(previous) if is_unchanged(path) && is_unchanged(&path.with_extension("key")) => Some(previous),
                previous => read_or_keep(path, previous),
            };
            self.by_path.extend(certificate.map(|certificate| (path.clone(), certificate)));
        }
        Ok(true)
    }

    /// Returns the valid certificates.
    pub fn certificates(&self) -> Vec<CertificatePem> {
        let is_default = |path: &Path| match &self.config.default {
            None => self.by_path.len() == 1,
            Some(name) => certificate_name(path) == *name,
        };
        let all = self.by_path.iter();
        all.map(|(path, loaded)| CertificatePem { is_default: is_default(path), ..loaded.pem.clone() }).collect()
    }

    pub fn first_to_end(&self) -> Option<IngressCertificate> {
        let (path, loaded) = self.by_path.iter().min_by_key(|(_, loaded)| loaded.parsed.ends_unix_ms)?;
        Some(IngressCertificate { path: path.display().to_string(), ends_unix_ms: loaded.parsed.ends_unix_ms })
    }
}

impl LoadedCertificate {
    /// Reads a certificate, and the key from the file beside it.
    fn read(path: &Path) -> Result<Self, TlsError> {
        let chain = read_text(path)?;
        let key = read_key(&path.with_extension("key"))?;
        let pem = CertificatePem { name: path.display().to_string(), chain, key, is_default: false };
        let parsed = Certificate::parse(&pem)?;
        parsed.check_validity(&pem)?;
        Ok(Self { pem, parsed })
    }
}

/// Other text than PEM may be in any encoding.
fn read_text(path: &Path) -> Result<String, TlsError> {
    let bytes = std::fs::read(path).map_err(|source| TlsError::Read { path: path.to_owned(), source })?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn read_key(path: &Path) -> Result<String, TlsError> {
    const OTHER_USERS: u32 = 0o007;
    let file = std::fs::metadata(path).map_err(|source| TlsError::Read { path: path.to_owned(), source })?;
    if file.mode() & OTHER_USERS != 0 {
        return Err(TlsError::ReadableKey { path: path.to_owned(), mode: file.mode() & 0o7777 });
    }
    read_text(path)
}

fn read_or_keep(path: &Path, previous: Option<LoadedCertificate>) -> Option<LoadedCertificate> {
    match LoadedCertificate::read(path) {
        Ok(certificate) => {
            let names = certificate.parsed.names.join(", ");
            tracing::info!(certificate = %path.display(), names, "loaded a certificate");
            Some(certificate)
        }
        Err(error) => {
            let result = if previous.is_some() { "the previous one stays in use" } else { "it is not used" };
            tracing::error!(error = error_chain(&error), "invalid certificate: {result}");
            previous
        }
    }
}

/// Fails if the default certificate does not exist. An invalid one is only left out, like any other.
fn check_default(config: &TlsConfig, files: &FileStamps) -> Result<(), TlsError> {
    let Some(name) = &config.default else { return Ok(()) };
    if certificate_paths(files).any(|path| certificate_name(path) == *name) {
        return Ok(());
    }
    let available = certificate_paths(files).map(|path| certificate_name(path)).collect::<Vec<_>>().join(", ");
    Err(TlsError::NoDefault { path: config.directory.clone(), name: name.clone(), available })
}

fn certificate_name(path: &Path) -> String {
    path.file_stem().unwrap_or_default().to_string_lossy().into_owned()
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
