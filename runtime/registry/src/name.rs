//! Image names, read as Docker reads them.

use oci_spec::distribution::Reference;

use crate::error::RegistryError;

pub(crate) const DOCKER_HUB: &str = "docker.io";
pub(crate) const DOCKER_HUB_API: &str = "registry-1.docker.io";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageReference {
    /// Registry and repository, for example `docker.io/library/nginx`.
    pub source: String,
    /// A digest, or else a tag.
    pub version: String,
}

impl ImageReference {
    pub fn parse(name: &str) -> Result<Self, RegistryError> {
        let invalid = |problem: String| RegistryError::InvalidName { name: name.to_owned(), problem };
        if name.starts_with("sha256:") {
            return Err(invalid("a digest alone names no repository".to_owned()));
        }
        let parsed = Reference::try_from(name).map_err(|error| invalid(error.to_string()))?;
        if parsed.digest().is_some_and(|digest| digest.parse::<bellows_image::Digest>().is_err()) {
            return Err(invalid("only lower-case SHA-256 digests are supported".to_owned()));
        }
        Ok(Self {
            source: format!("{}/{}", registry_host(parsed.registry())?, parsed.repository()),
            version: parsed.digest().or(parsed.tag()).unwrap_or("latest").to_owned(),
        })
    }

    pub fn is_tag(&self) -> bool {
        !self.version.contains(':')
    }
}

/// Returns the name under which a registry's settings are stored. Also accepts the URLs of Docker's `config.json`.
pub fn registry_host(text: &str) -> Result<String, RegistryError> {
    let lower = text.to_ascii_lowercase();
    let bare = lower.trim_start_matches("https://").trim_start_matches("http://").trim_end_matches('/');
    let host = bare.trim_end_matches("/v1").trim_end_matches("/v2");
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-:".contains(&byte);
    if host.len() > 255 || !host.bytes().all(allowed) || reqwest::Url::parse(&format!("https://{host}")).is_err() {
        return Err(RegistryError::InvalidHost(text.chars().take(300).collect()));
    }
    Ok(if matches!(host, "index.docker.io" | DOCKER_HUB_API) { DOCKER_HUB } else { host }.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_mean_what_they_mean_to_docker() {
        let digest = format!("sha256:{}", "a".repeat(64));
        for (name, source, version) in [
            ("nginx", "docker.io/library/nginx", "latest"),
            ("team/web:1.4", "docker.io/team/web", "1.4"),
            ("index.docker.io/nginx:1", "docker.io/library/nginx", "1"),
            ("localhost:5000/web", "localhost:5000/web", "latest"),
            (&format!("example.org/a/b:1@{digest}"), "example.org/a/b", &digest),
        ] {
            let parsed = ImageReference::parse(name).expect(name);
            assert_eq!((&*parsed.source, &*parsed.version), (source, version));
        }
        for name in ["", "Web:1", "web:", "a/../b", "web:1?x", "https://example.org/web", "web@sha256:12", &digest] {
            assert!(ImageReference::parse(name).is_err(), "{name}");
        }
    }

    #[test]
    fn hosts_have_one_spelling() {
        assert_eq!(registry_host("https://index.docker.io/v1/").expect("valid"), "docker.io");
        assert_eq!(registry_host("Example.org:5000/").expect("valid"), "example.org:5000");
        for host in ["", "a b", "user@example.org", "example.org/team", "example.org:99999"] {
            assert!(registry_host(host).is_err(), "{host}");
        }
    }
}
