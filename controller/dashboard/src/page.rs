//! Puts a view into the frame of the page.

use std::time::Duration;

use axum::extract::State;
use axum::http::{StatusCode, Uri, header};
use axum::response::{Html, IntoResponse, Response};
use bellows_proto::member::{PageContent, PageRequest};
use maud::{DOCTYPE, Markup, PreEscaped, html};
use tonic::{Code, Status};

use super::PageState;
use super::sessions::{Visitor, parameters};
use crate::pages;

const LISTS: [&str; 6] = ["apps", "nodes", "replicas", "events", "images", "controllers"];
const TIMEOUT: Duration = Duration::from_secs(20);

pub(super) async fn show(State(state): State<PageState>, visitor: Visitor, uri: Uri) -> Response {
    respond(&state, &visitor, view_request(&state, &visitor, uri.path(), uri.query().unwrap_or_default())).await
}

pub(super) async fn act(State(state): State<PageState>, visitor: Visitor, form: String) -> Response {
    match visitor.check_form(&form) {
        Ok(()) => {
            respond(
                &state,
                &visitor,
                PageRequest { is_action: true, ..view_request(&state, &visitor, "/action", &form) },
            )
            .await
        }
        Err(refusal) => refusal.into_response(),
    }
}

pub(super) fn view_request(state: &PageState, visitor: &Visitor, path: &str, query: &str) -> PageRequest {
    let operator = visitor.session.as_ref().map(|session| session.operator.clone()).unwrap_or_default();
    PageRequest {
        path: path.to_owned(),
        parameters: parameters(query),
        operator,
        is_local: state.is_local,
        is_action: false,
        account: visitor.account().map(str::to_owned),
        address: visitor.client.address.to_string(),
    }
}

/// An error is a view, too.
pub(super) async fn render(state: &PageState, visitor: &Visitor, request: PageRequest) -> (StatusCode, PageContent) {
    let rendered = async {
        visitor.client.token_account.clone()?;
        state.host.wait_for_turn(visitor.account(), visitor.client.address).await?;
        let _few_at_a_time = state.renders.acquire().await;
        state.host.page(request).await
    };
    let status = match tokio::time::timeout(TIMEOUT, rendered).await {
        Ok(Ok(content)) => return (StatusCode::OK, content),
        Ok(Err(status)) => status,
        Err(_) => Status::unavailable("the leader does not answer"),
    };
    let code = match status.code() {
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::Unauthenticated => {
            state.sessions.end(visitor);
            StatusCode::UNAUTHORIZED
        }
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::InvalidArgument | Code::FailedPrecondition => StatusCode::BAD_REQUEST,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    (
        code,
        pages::content(
            code.canonical_reason().unwrap_or_default(),
            &html! { p.problem { (pages::sentence(status.message())) } },
        ),
    )
}

pub(super) fn is_refusal(code: StatusCode) -> bool {
    matches!(code, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
}

async fn respond(state: &PageState, visitor: &Visitor, request: PageRequest) -> Response {
    let (code, content) = render(state, visitor, request.clone()).await;
    let challenge = (code == StatusCode::UNAUTHORIZED).then_some([(header::WWW_AUTHENTICATE, "Bearer")]);
    (code, challenge, Html(frame(&request, visitor, &content).into_string())).into_response()
}

pub(super) async fn style() -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "text/css; charset=utf-8")], include_str!("page.css"))
}

pub(super) async fn script() -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "text/javascript; charset=utf-8")], include_str!("page.js"))
}

fn frame(request: &PageRequest, visitor: &Visitor, content: &PageContent) -> Markup {
    let list = LISTS.into_iter().find(|list| request.path.strip_prefix('/') == Some(list));
    let has_tenant = visitor.session.as_ref().is_some_and(|session| session.has_tenant);
    let is_offered =
        |list: &str| !has_tenant || format!("/{list}").parse().is_ok_and(|kind: pages::PageKind| !kind.shows_cluster());
    let search = list.map_or("Search".to_owned(), |list| format!("Filter {list}"));
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (content.title) " | Bellows" }
                link rel="icon" href="data:,";
                link rel="stylesheet" href="/page.css";
                script src="/page.js" defer {}
            }
            body {
                a.skip href="#main" { "Skip to the content" }
                header.choices {
                    nav.choices {
                        a href="/" { strong { "Bellows" } }
                        @for name in LISTS.into_iter().filter(|name| is_offered(name)) {
                            a href={ "/" (name) } aria-current=(list == Some(name)) { (name) }
                        }
                    }
                    form role="search" action={ "/" (list.unwrap_or("search")) } {
                        input #search type="search" name="q" aria-label=(search) placeholder={ (search) " (/)" } value=[request.parameters.get("q")];
                    }
                    span #status.quiet role="status" {}
                    button #pause aria-pressed="false" { "Pause" }
                    button #theme { "Theme" }
                    @if let Some(session) = &visitor.session {
                        input type="hidden" form="confirm" name="token" value=(session.form_token);
                        form method="post" action="/logout" { button name="token" value=(session.form_token) { "Log out " (session.operator) } }
                    } @else {
                        span.quiet { "Read-only; " code { "bellows dashboard" } " logs in" }
                    }
                }
                main #main { (PreEscaped(&content.html)) }
            }
        }
    }
}
