//! Log-ins. A session lives in the memory of one controller, and only on loopback or over TLS.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use axum::extract::{FromRequestParts, State};
use axum::http::{StatusCode, Uri, header, request::Parts};
use axum::response::{IntoResponse, Redirect};
use sha2::{Digest, Sha256};

use super::PageState;
use crate::source::PageClient;

const LIFETIME: Duration = Duration::from_secs(8 * 3_600);

type Forbidden = (StatusCode, &'static str);

#[derive(Clone)]
pub(super) struct PageSession {
    /// The full name of the account.
    pub(super) operator: String,
    pub(super) has_tenant: bool,
    /// The id of the account.
    account: String,
    /// Other sites cannot read it, so they cannot send forms.
    pub(super) form_token: String,
    /// Stays known after a log-out, so that a link works only once.
    login_token: Vec<u8>,
    began: Instant,
    logged_out: bool,
}

/// By the hash of their cookie.
#[derive(Default)]
pub(super) struct PageSessions(Mutex<BTreeMap<String, PageSession>>);

impl PageSessions {
    /// Looks up whether the visitor is still logged in.
    pub(super) fn refresh(&self, visitor: &mut Visitor) {
        visitor.session = self
            .lock()
            .get(&visitor.cookie_hash)
            .filter(|session| !session.logged_out && visitor.is_private())
            .cloned();
    }

    pub(super) fn end(&self, visitor: &Visitor) {
        self.lock().entry(visitor.cookie_hash.clone()).and_modify(|session| session.logged_out = true);
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, PageSession>> {
        let mut sessions = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        sessions.retain(|_, session| session.began.elapsed() < LIFETIME);
        sessions
    }
}

pub(super) struct Visitor {
    pub(super) session: Option<PageSession>,
    cookie_hash: String,
    pub(super) client: PageClient,
}

impl FromRequestParts<PageState> for Visitor {
    type Rejection = StatusCode;

    async fn from_request_parts(parts: &mut Parts, state: &PageState) -> Result<Self, StatusCode> {
        let client = parts.extensions.remove().ok_or(StatusCode::INTERNAL_SERVER_ERROR)?;
        let mut cookies = parts
            .headers
            .get_all(header::COOKIE)
            .iter()
            .filter_map(|list| list.to_str().ok())
            .flat_map(|list| list.split("; "));
        let cookie_hash =
            cookies.find_map(|cookie| cookie.strip_prefix(&cookie_prefix(state))).map(hash_secret).unwrap_or_default();
        let mut visitor = Self { session: None, cookie_hash, client };
        state.sessions.refresh(&mut visitor);
        Ok(visitor)
    }
}

impl Visitor {
    /// Returns the id of the account that its token or its session names.
    pub(super) fn account(&self) -> Option<&str> {
        let of_token = self.client.token_account.as_ref().ok().and_then(Option::as_deref);
        of_token.or(self.session.as_ref().map(|session| &*session.account))
    }

    /// Returns whether others on the network cannot read the connection.
    fn is_private(&self) -> bool {
        self.client.is_tls || self.client.address.is_loopback()
    }

    pub(super) fn check_form(&self, form: &str) -> Result<(), Forbidden> {
        match self.session.as_ref().zip(parameters(form).get("token")) {
            Some((session, token)) if hash_secret(token) == hash_secret(&session.form_token) => Ok(()),
            _ => Err((
                StatusCode::FORBIDDEN,
                "the session has expired, or the form is from another site; run `bellows dashboard`\n",
            )),
        }
    }
}

pub(super) fn parameters(query: &str) -> BTreeMap<String, String> {
    form_urlencoded::parse(query.as_bytes()).into_owned().collect()
}

fn hash_secret(secret: &str) -> String {
    hex::encode(Sha256::digest(secret))
}

/// Browsers share cookies between the ports of a host, so each controller has its own name.
fn cookie_prefix(state: &PageState) -> String {
    format!("bellows-{}=", state.host.unique_name())
}

pub(super) async fn log_in(
    State(state): State<PageState>,
    visitor: Visitor,
    uri: Uri,
) -> Result<impl IntoResponse, Forbidden> {
    let login_token = parameters(uri.query().unwrap_or_default())
        .get("token")
        .and_then(|token| hex::decode(token).ok())
        .unwrap_or_default();
    let mut sessions = state.sessions.lock();
    let account = state
        .host
        .account_of_login(&login_token)
        .filter(|_| sessions.values().all(|session| session.login_token != login_token));
    let account =
        account.ok_or((StatusCode::FORBIDDEN, "this link was used or has expired; run `bellows dashboard` again\n"))?;
    let [cookie, form_token] = rand::random::<[[u8; 24]; 2]>().map(hex::encode);
    // A link that has travelled without TLS is used up, too.
    sessions.insert(
        hash_secret(&cookie),
        PageSession {
            operator: account.full_name(),
            has_tenant: account.tenant().is_some(),
            account: account.id,
            form_token,
            login_token,
            began: Instant::now(),
            logged_out: false,
        },
    );
    if !visitor.is_private() {
        return Err((
            StatusCode::FORBIDDEN,
            "a log-in from another machine needs https://; run `bellows dashboard` again\n",
        ));
    }
    let secure = if visitor.client.is_tls { "; Secure" } else { "" };
    Ok((
        [(header::SET_COOKIE, format!("{}{cookie}; Path=/; HttpOnly; SameSite=Lax{secure}", cookie_prefix(&state)))],
        Redirect::to("/"),
    ))
}

pub(super) async fn log_out(
    State(state): State<PageState>,
    visitor: Visitor,
    form: String,
) -> Result<Redirect, Forbidden> {
    visitor.check_form(&form)?;
    state.sessions.end(&visitor);
    Ok(Redirect::to("/"))
}
