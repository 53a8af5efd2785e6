//! Chooses the proxy for a request from the environment, as Go (Docker, skopeo) and curl do.
//!
//! reqwest's own reading of `NO_PROXY` ignores `*.example.org`, ports, blanks as separators, and `*` for IP addresses.

use std::net::IpAddr;

use ipnet::IpNet;
use reqwest::Url;

pub(crate) struct ProxySettings {
    http: Option<Url>,
    https: Option<Url>,
    exceptions: Vec<ProxyException>,
}

/// An entry of `NO_PROXY`.
struct ProxyException {
    hosts: ExceptedHosts,
    /// `None` matches every port.
    port: Option<u16>,
}

enum ExceptedHosts {
    All,
    /// Matches only a URL with an IP address. Names are not looked up.
    Network(IpNet),
    /// A name, and all names below it.
    Domain(String),
    /// Only the names below a name.
    Subdomains(String),
}

impl ProxySettings {
    /// `variable` returns the value of an environment variable.
    pub(crate) fn read(variable: impl Fn(&str) -> Option<String>) -> Self {
        let value = |name: &str| {
            let spellings = [name.to_owned(), name.to_ascii_lowercase()];
            spellings.iter().filter_map(|name| variable(name)).find(|value| !value.trim().is_empty())
        };
        let proxy = |name| parse_proxy(name, &value(name)?);
        let list = value("NO_PROXY").unwrap_or_default().to_ascii_lowercase();
        let entries = list.split(|one: char| one == ',' || one.is_whitespace());
        Self {
            http: proxy("HTTP_PROXY").or_else(|| proxy("ALL_PROXY")),
            https: proxy("HTTPS_PROXY").or_else(|| proxy("ALL_PROXY")),
            exceptions: entries.filter_map(ProxyException::parse).collect(),
        }
    }

    /// Returns `None` for a direct connection.
    pub(crate) fn proxy_for(&self, url: &Url) -> Option<Url> {
        let name = url.host_str()?.trim_end_matches('.');
        let address = parse_address(name);
        // Through a proxy, these would lead to the proxy's own machine.
        let is_local = name == "localhost" || address.is_some_and(|address| address.is_loopback());
        let matches = |exception: &ProxyException| {
            exception.port.is_none_or(|port| Some(port) == url.port_or_known_default())
                && exception.hosts.contain(name, address)
        };
        if is_local || self.exceptions.iter().any(matches) {
            return None;
        }
        if url.scheme() == "https" { self.https.clone() } else { self.http.clone() }
    }
}

impl ProxyException {
    /// Returns `None` for an entry that can match nothing. Go and curl skip those too.
    fn parse(entry: &str) -> Option<Self> {
        // The colons of an IPv6 address separate no port.
        if let Some(network) = entry.parse().ok().or_else(|| parse_address(entry).map(IpNet::from)) {
            return Some(Self { hosts: ExceptedHosts::Network(network), port: None });
        }
        match entry.rsplit_once(':') {
            Some((host, port)) => Some(Self { hosts: ExceptedHosts::parse(host)?, port: Some(port.parse().ok()?) }),
            None => Some(Self { hosts: ExceptedHosts::parse(entry)?, port: None }),
        }
    }
}

impl ExceptedHosts {
    fn parse(text: &str) -> Option<Self> {
        if text == "*" {
            return Some(Self::All);
        }
        if let Some(address) = parse_address(text) {
            return Some(Self::Network(address.into()));
        }
        let name = text.trim_end_matches('.');
        if let Some(parent) = name.strip_prefix("*.") {
            return Some(Self::Subdomains(parent.to_owned()));
        }
        // For curl, `.example.org` also matches `example.org`. For Go, it does not.
        let name = name.strip_prefix('.').unwrap_or(name);
        (!name.is_empty()).then(|| Self::Domain(name.to_owned()))
    }

    /// `address` is set if the name is an IP address.
    fn contain(&self, name: &str, address: Option<IpAddr>) -> bool {
        let is_below = |parent: &str| name.strip_suffix(parent).is_some_and(|labels| labels.ends_with('.'));
        match (self, address) {
            (Self::All, _) => true,
            (Self::Network(network), Some(address)) => network.contains(&address),
            (Self::Domain(domain), None) => name == domain || is_below(domain),
            (Self::Subdomains(parent), None) => is_below(parent),
            _ => false,
        }
    }
}

/// Accepts an IPv6 address with or without brackets.
fn parse_address(text: &str) -> Option<IpAddr> {
    text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text).parse().ok()
}

fn parse_proxy(variable: &str, value: &str) -> Option<Url> {
    let value = value.trim();
    let url = if value.contains("://") { Url::parse(value) } else { Url::parse(&format!("http://{value}")) };
    // The value may have a password, so it is not logged.
    url.inspect_err(|error| tracing::warn!(%error, "${variable} is ignored; write it as http://HOST:PORT")).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxy(environment: &[(&str, &str)], url: &str) -> Option<String> {
        let variable =
            |name: &str| environment.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned());
        ProxySettings::read(variable).proxy_for(&url.parse().expect(url)).map(String::from)
    }

    #[test]
    fn no_proxy_is_read_as_go_and_curl_read_it() {
        // The list, the hosts that bypass the proxy, and those that use it.
        let cases = [
            ("", "localhost:5000 127.0.0.2 [::1]", "corp.test 10.0.0.1"),
            ("*", "corp.test 10.0.0.1 [fd00::1]:5000", ""),
            ("a.test, *", "corp.test 10.0.0.1", ""),
            ("*.corp.test", "a.corp.test a.b.corp.test:5000", "corp.test acorp.test a.corp.test.org"),
            (".corp.test", "a.corp.test corp.test", "acorp.test"),
            ("corp.test", "a.corp.test corp.test corp.test.", "acorp.test test"),
            ("Corp.TEST.", "A.CORP.test", "other.test"),
            ("corp.test:5000", "corp.test:5000 a.corp.test:5000", "corp.test corp.test:500"),
            ("*.corp.test:443", "a.corp.test a.corp.test:443", "a.corp.test:5000"),
            (" a.test ,,\tb.test c.test", "a.test b.test c.test", "d.test"),
            ("10.1.2.3/16,fd00::/8", "10.1.0.1 10.1.255.1:5000 [fd12::1]", "10.2.0.1 [fe00::1] corp.test"),
            ("10.0.0.1,fd00::1,[fd00::2]", "10.0.0.1:5000 [fd00:0::1] [fd00::2]", "10.0.0.11 [fd00::3]"),
            ("10.0.0.1:5000,[fd00::1]:5000", "10.0.0.1:5000 [fd00::1]:5000", "10.0.0.1 [fd00::1]"),
            ("0.1,.,*.,:443,corp.test:x,10.0.0.0/33,*corp.test", "", "10.0.0.1 corp.test corp.test."),
        ];
        for (list, direct, proxied) in cases {
            let environment = [("HTTPS_PROXY", "proxy:3128"), ("NO_PROXY", list)];
            for (hosts, uses_proxy) in [(direct, false), (proxied, true)] {
                for host in hosts.split_whitespace() {
                    let found = proxy(&environment, &format!("https://{host}/v2/"));
                    assert_eq!(found.is_some(), uses_proxy, "{host} with {list:?}");
                }
            }
        }
    }

    #[test]
    fn the_scheme_chooses_the_variable() {
        let check = |environment: &[(&str, &str)], http: Option<&str>, https: Option<&str>| {
            let found = ["http://corp.test", "https://corp.test"].map(|url| proxy(environment, url));
            assert_eq!(found, [http, https].map(|url| url.map(str::to_owned)), "{environment:?}");
        };
        check(&[], None, None);
        check(&[("HTTP_PROXY", "user:word@a:1")], Some("http://user:word@a:1/"), None);
        check(&[("HTTPS_PROXY", "https://a:1"), ("https_proxy", "b:1")], None, Some("https://a:1/"));
        check(&[("HTTPS_PROXY", ""), ("https_proxy", "b:1")], None, Some("http://b:1/"));
        check(&[("all_proxy", "a:1"), ("http_proxy", "b:1")], Some("http://b:1/"), Some("http://a:1/"));
        check(&[("ALL_PROXY", "a:1"), ("NO_PROXY", ""), ("no_proxy", "corp.test")], None, None);
        check(&[("HTTPS_PROXY", "http://a:port")], None, None);
    }
}
