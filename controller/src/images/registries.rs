//! Settings and credentials of registries.

use std::collections::BTreeSet;

use bellows_core::Core;
use bellows_core::input::Request;
use bellows_core::model::secrets::registry_purpose;
use bellows_core::model::{RegistrySettings, owned_key};
use bellows_proto::operator::update_registry_request::Update;
use bellows_proto::operator::{Registry, RegistryLogin};
use bellows_proto::types::{RegistryEndpoint, RegistryOptions};
use bellows_registry::{ImageReference, check_certificates, registry_host};
use bellows_types::NodeId;
use bellows_types::wire::{InvalidField, check_count, check_length, check_text};
use tonic::Status;

use super::ImageService;
use crate::auth::ApiCall;
use crate::convert::images::registry_to_wire;
use crate::status::status_of_registry;

const MAX_MIRRORS: usize = 8;
const MAX_CA_BYTES: usize = 64 << 10;
const MAX_NAME_BYTES: usize = 255;
/// Some clouds use a JSON key of a few KiB as the password.
const MAX_PASSWORD_BYTES: usize = 16 << 10;

impl ImageService {
    /// With an `owner`, it changes that tenant's password.
    pub(crate) async fn update_registry(
        &self,
        by: &ApiCall,
        owner: Option<&str>,
        host: &str,
        update: Update,
    ) -> Result<Registry, Status> {
        let host = registry_host(host).map_err(status_of_registry)?;
        let key = owned_key(owner, &host);
        let (password_key, before) = self.settings_for(owner, &host).await?;
        // Outside of the lock, because a tenant's registry may answer slowly.
        let login = match update.clone() {
            Update::Login(login) => Some(self.log_in(&key, &host, before, login).await?),
            Update::Logout(_) if before.username.is_empty() || password_key != key => {
                let who = owner.map_or("the cluster".to_owned(), |tenant| format!("tenant {tenant}"));
                return Err(Status::not_found(format!(
                    "{who} is not logged in to {host}; `bellows registry ls` lists the registries"
                )));
            }
            Update::Logout(_) | Update::Options(_) => None,
        };
        let RegistrySettings { username, password, .. } = login.unwrap_or_default();
        let _one_at_a_time = self.settings_lock.lock().await;
        let (_, shared) = self.settings_for(None, &host).await?;
        let mut settings = match update {
            Update::Options(options) => with_options(shared, options)?,
            Update::Login(_) | Update::Logout(_) => RegistrySettings { username, password, ..shared },
        };
        let registry = registry_to_wire(owner, &host, &settings);
        if owner.is_some() {
            settings =
                RegistrySettings { username: settings.username, password: settings.password, ..Default::default() };
        }
        self.commit(by, Request::SetRegistry { host: key, settings }).await?;
        self.incomplete.notify_one();
        Ok(registry)
    }

    async fn settings_for(&self, tenant: Option<&str>, host: &str) -> Result<(String, RegistrySettings), Status> {
        let tenant = tenant.map(str::to_owned);
        let host = host.to_owned();
        self.driver.read(move |core| core.model().registry_for(tenant.as_deref(), &host)).await
    }

    async fn log_in(
        &self,
        key: &str,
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
            password: self.identity.cluster_key.seal(&registry_purpose(key), password.as_bytes()),
            ..settings
        };
        if !settings.blocked {
            self.client.check_login(self.endpoint(key, host, settings.clone())?).await.map_err(status_of_registry)?;
        }
        Ok(settings)
    }

    /// Returns where a node can pull an image. A node that does not need the image learns nothing.
    pub(crate) async fn locate(&self, node: NodeId, digest: String) -> Result<Vec<RegistryEndpoint>, Status> {
        let tenants_there = move |core: &Core, digest: &str| {
            let users = core.view().image_users_on(node, digest).into_iter();
            users.map(|app| core.model().access.isolated(&app.current.spec.tenant).map(str::to_owned)).collect()
        };
        self.endpoints_for(digest, tenants_there).await
    }

    /// Returns where these tenants have pulled an image, with their passwords.
    pub(super) async fn endpoints_for(
        &self,
        digest: String,
        tenants: impl FnOnce(&Core, &str) -> BTreeSet<Option<String>> + Send + 'static,
    ) -> Result<Vec<RegistryEndpoint>, Status> {
        let read = move |core: &Core| {
            let with_source = |tenant: Option<String>| {
                Some((core.model().image_source(tenant.as_deref(), &digest)?.to_owned(), tenant))
            };
            tenants(core, &digest).into_iter().filter_map(with_source).collect::<Vec<_>>()
        };
        let mut endpoints = Vec::new();
        for (source, tenant) in self.driver.read(read).await? {
            let mut more = self.endpoints(tenant.as_deref(), &source).await?;
            more.retain(|endpoint| !endpoints.contains(endpoint));
            endpoints.extend(more);
        }
        Ok(endpoints)
    }

    /// Returns the mirrors of a repository and then its registry, each with its own settings and credentials.
    pub(super) async fn endpoints(&self, tenant: Option<&str>, source: &str) -> Result<Vec<RegistryEndpoint>, Status> {
        let (host, repository) = split_host(source);
        let mirrors = self.settings_for(None, host).await?.1.mirrors;
        let mut endpoints = Vec::new();
        for place in mirrors.into_iter().map(|mirror| format!("{mirror}/{repository}")).chain([source.to_owned()]) {
            let (key, settings) = self.settings_for(tenant, split_host(&place).0).await?;
            if !settings.blocked {
                endpoints.push(self.endpoint(&key, &place, settings)?);
            }
        }
        Ok(endpoints)
    }

    /// `key` is that of the password.
    fn endpoint(&self, key: &str, place: &str, settings: RegistrySettings) -> Result<RegistryEndpoint, Status> {
        let (host, repository) = split_host(place);
        let RegistrySettings { plain_http, ca_pem, username, password, .. } = settings;
        let password = if username.is_empty() {
            Some(Vec::new())
        } else {
            self.identity.cluster_key.unseal(&registry_purpose(key), &password)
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

pub(super) fn split_host(place: &str) -> (&str, &str) {
    place.split_once('/').unwrap_or((place, ""))
}
