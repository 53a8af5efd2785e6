//! Reads a request's sticky session, and writes the cookie that keeps a client on its replica.

use std::hash::{BuildHasher, RandomState};

use bellows_agent_core::ReplicaId;
use bellows_agent_core::traffic::{RequestKey, RoutedApp, StickySession};
use bellows_types::app::Sticky;

use crate::http1::request::{ClientInfo, RequestHeader};

/// What identifies a request, for the choice of its replica and for its result.
pub(crate) struct RequestIdentity {
    pub(crate) key: RequestKey,
    pub(crate) session: Option<StickySession>,
    /// Present for an app with a sticky cookie. Boxed, so that it does not enlarge the future of every request.
    pub(crate) cookie: Option<Box<SessionCookie>>,
}

pub(crate) struct SessionCookie {
    name: String,
    /// The replica that the client's cookie names.
    replica: Option<ReplicaId>,
    is_https: bool,
}

impl RequestIdentity {
    pub(crate) fn read(app: Option<&RoutedApp>, request: &RequestHeader, bytes: &[u8], client: ClientInfo) -> Self {
        let target = request.path(bytes);
        let Some((app, sticky)) = app.and_then(|app| Some((app, app.sticky.as_ref()?))) else {
            return Self { key: RequestKey::new(target, None), session: None, cookie: None };
        };
        match sticky {
            Sticky::Header(name) => {
                let value = request.values(bytes, name).find(|value| !value.is_empty());
                Self { key: RequestKey::new(target, value), session: value.map(StickySession::of_header), cookie: None }
            }
            Sticky::Cookie(name) => {
                // Apps that share a host name must not overwrite each other's cookie.
                let name = name.clone().unwrap_or_else(|| format!("bellows-{}", app.name));
                let value = request.values(bytes, "cookie").find_map(|cookies| find_cookie(cookies, &name));
                let replica = value.and_then(replica_in);
                let cookie = SessionCookie { name, replica, is_https: request.is_https(bytes, client) };
                let session = replica.map(StickySession::Replica);
                Self { key: RequestKey::new(target, value), session, cookie: Some(Box::new(cookie)) }
            }
        }
    }
}

impl SessionCookie {
    /// Adds `Set-Cookie` to a complete response header, unless the client has the cookie of this replica.
    pub(crate) fn add_to(&self, header: &mut Vec<u8>, replica: ReplicaId) {
        if self.replica == Some(replica) {
            return;
        }
        // The number tells the sessions of one replica apart. It protects nothing.
        let number = RandomState::new().hash_one(replica) as u32;
        // Browsers send a cookie to another site only with `SameSite=None`, which they accept only with `Secure`.
        let site = if self.is_https { "SameSite=None; Secure" } else { "SameSite=Lax" };
        let field = format!("Set-Cookie: {}={replica}.{number:08x}; Path=/; HttpOnly; {site}\r\n", self.name);
        let empty_line = header.len().saturating_sub(2);
        header.splice(empty_line..empty_line, field.into_bytes());
    }
}

fn find_cookie<'a>(cookies: &'a str, name: &str) -> Option<&'a str> {
    let mut pairs = cookies.split(';').filter_map(|pair| pair.trim().split_once('='));
    pairs.find(|(found, _)| *found == name).map(|(_, value)| value)
}

fn replica_in(value: &str) -> Option<ReplicaId> {
    value.split_once('.')?.0.parse().ok()
}
