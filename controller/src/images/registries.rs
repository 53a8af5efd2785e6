//! Settings and credentials of registries.

use bellows_core::input::Request;
use bellows_core::model::secrets::registry_purpose;
use bellows_core::model::{Model, RegistrySettings, SealedSecret};
use bellows_proto::operator::update_registry_request::Update;
use bellows_proto::operator::{Registry, RegistryLogin, UpdateRegistryRequest};
use bellows_proto::types::{RegistryEndpoint, RegistryOptions};
use bellows_registry::{ImageReference, check_certificates, registry_host};
use bellows_types::NodeId;
use bellows_types::wire::{InvalidField, check_count, check_length, check_text, required};
use tonic::Status;

use super::ImageService;
use crate::convert::images::registry_to_wire;
use crate::status::status_of_registry;

const MAX_MIRRORS: usize = 8;
const MAX_CA_BYTES: usize = 64 << 10;
const MAX_NAME_BYTES: usize = 255;
/// Some clouds use a JSON key of a few KiB as the password.
const MAX_PASSWORD_BYTES: usize = 16 << 10;

impl ImageService {
    pub(crate) async fn update_registry(&self, by: &str, request: UpdateRegistryRequest) -> Result<Registry, Status> {
        let host = registry_host(&request.host).map_err(status_of_registry)?;
        let _one_at_a_time = self.settings_lock.lock().await;
        let key = host.clone();
        let before = self.driver.read(move |core| settings_of(core.model(), &key)).await?;
        let settings = match required("update", request.update)? {
            Update::Options(options) => with_options(before, options)?,
            Update::Login(login) => self.log_in(&host, before, login).await?,
            Update::Logout(_) if before.username.is_empty() => {
                return Err(Status::not_found(format!(
                    "the cluster is not logged in to {host}; `bellows registry ls` lists the registries"
                )));
            }
            Update::Logout(_) => {
                RegistrySettings { username: String::new(), password: SealedSecret::default(), ..before }
            }
        };
        let registry = registry_to_wire((&host, &settings));
        self.commit(by, Request::SetRegistry { host, settings }).await?;
        self.incomplete.notify_one();
        Ok(registry)
    }

    async fn log_in(
        &self,
        host: &str,
        settings: RegistrySettings,
        login: RegistryLogin,
    ) -> Result<RegistrySettings, Status> {
        let RegistryLogin { username, password } = login;
        check_text("username", &username, MAX_NAME_BYTES)?;
        check_length("password", &password, MAX_PASSWORD_BYTES)?;
        if username.is_empty() || username.contains(|c: char| c == ':' || c.is_control()) {
            return Err(InvalidField::new("username", "is empty, or has a colon or a control character").into());
        }
        let settings = RegistrySettings {
            username,
            password: self.identity.cluster_key.seal(&registry_purpose(host), password.as_bytes()),
            ..settings
        };
        if !settings.blocked {
            self.client.check_login(self.endpoint(host, settings.clone())?).await.map_err(status_of_registry)?;
        }
        Ok(settings)
    }

    /// Returns where a node can pull an image. A node that does not need the image learns nothing.
    pub(crate) async fn locate(&self, node: NodeId, digest: String) -> Result<Vec<RegistryEndpoint>, Status> {
        let source = self.driver.read(move |core| {
            core.model()
                .image_source(&digest)
                .filter(|_| core.view().node_needs_image(node, &digest))
                .map(str::to_owned)
        });
        match source.await? {
            Some(source) => self.endpoints(&source).await,
            None => Ok(Vec::new()),
        }
    }

    /// Returns the mirrors of a repository and then its registry, each with its own settings and credentials.
    pub(super) async fn endpoints(&self, source: &str) -> Result<Vec<RegistryEndpoint>, Status> {
        let source = source.to_owned();
        let places = self.driver.read(move |core| {
            let (host, repository) = split_host(&source);
            let mirrors =
                settings_of(core.model(), host).mirrors.into_iter().map(|mirror| format!("{mirror}/{repository}"));
            mirrors
                .chain([source.clone()])
                .map(|place| (settings_of(core.model(), split_host(&place).0), place))
                .collect::<Vec<_>>()
        });
        let allowed = places.await?.into_iter().filter(|(settings, _)| !settings.blocked);
        allowed.map(|(settings, place)| self.endpoint(&place, settings)).collect()
    }

    fn endpoint(&self, place: &str, settings: RegistrySettings) -> Result<RegistryEndpoint, Status> {
        let (host, repository) = split_host(place);
        let RegistrySettings { plain_http, ca_pem, username, password, .. } = settings;
        let password = if username.is_empty() {
            Some(Vec::new())
        } else {
            self.identity.cluster_key.unseal(&registry_purpose(host), &password)
        };
        let password = password.and_then(|bytes| String::from_utf8(bytes).ok()).ok_or_else(|| {
            Status::failed_precondition(format!("the password of {host} was sealed with another cluster.key; restore that file, or run `bellows registry login {host}`"))
        })?;
        Ok(RegistryEndpoint {
            host: host.to_owned(),
            repository: repository.to_owned(),
            plain_http,
            ca_pem,
            username,
            password,
        })
    }
}

fn with_options(settings: RegistrySettings, options: RegistryOptions) -> Result<RegistrySettings, Status> {
    let RegistryOptions { plain_http, ca_pem, mirrors, blocked } = options;
    check_count("mirrors", mirrors.len(), MAX_MIRRORS)?;
    check_length("ca_pem", &ca_pem, MAX_CA_BYTES)?;
    if !ca_pem.is_empty() {
        check_certificates(&ca_pem).map_err(status_of_registry)?;
    }
    let mirrors = mirrors.iter().map(|mirror| parse_mirror(mirror)).collect::<Result<_, _>>()?;
    Ok(RegistrySettings { plain_http, ca_pem, mirrors, blocked, ..settings })
}

fn parse_mirror(text: &str) -> Result<String, Status> {
    check_text("mirrors", text, MAX_NAME_BYTES)?;
    let (host, prefix) = split_host(text.trim_start_matches("https://").trim_end_matches('/'));
    let is_path = prefix.is_empty() || !prefix.contains([':', '@']) && ImageReference::parse(prefix).is_ok();
    match registry_host(host) {
        Ok(host) if is_path => Ok(format!("{host}/{prefix}").trim_end_matches('/').to_owned()),
        _ => {
            let problem = format!(
                "{text:?} is not HOST[:PORT][/PREFIX]; a mirror without TLS needs its own `bellows registry set HOST --plain-http`"
            );
            Err(InvalidField::new("mirrors", problem).into())
        }
    }
}

fn settings_of(model: &Model, host: &str) -> RegistrySettings {
    model.registries.get(host).cloned().unwrap_or_default()
}

pub(super) fn split_host(place: &str) -> (&str, &str) {
    place.split_once('/').unwrap_or((place, ""))
}
