//! What the HTTP clients for registries and for ACME share: proxies and name lookups.

use bellows_client::HostResolver;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::{Client, ClientBuilder, Proxy};

use crate::proxy::ProxySettings;

/// Returns a builder that uses the proxies of the environment, and a [`HostResolver`] of its own.
pub fn http_client_builder() -> ClientBuilder {
    let proxies = ProxySettings::read(|name| std::env::var(name).ok());
    Client::builder()
        .proxy(Proxy::custom(move |url| proxies.proxy_for(url)))
        .dns_resolver(ClientResolver(HostResolver::default()))
}

struct ClientResolver(HostResolver);

impl Resolve for ClientResolver {
    fn resolve(&self, name: Name) -> Resolving {
        let resolver = self.0.clone();
        Box::pin(async move { Ok(Box::new(resolver.look_up(name.as_str()).await?.into_iter()) as Addrs) })
    }
}
