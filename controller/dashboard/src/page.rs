//! Answers the requests for views.

use std::time::Duration;

use axum::extract::State;
use axum::http::{StatusCode, Uri, header};
use axum::response::{Html, IntoResponse, Response};
use bellows_proto::member::{PageContent, PageRequest};
use maud::html;
use tonic::{Code, Status};

use super::PageState;
use super::frame::frame;
use super::sessions::{Visitor, parameters};
use crate::pages;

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
    let body = html! { p.card.problem { (pages::sentence(status.message())) } };
    (code, pages::PageParts::new(code.canonical_reason().unwrap_or_default(), body).into())
}

pub(super) fn is_refusal(code: StatusCode) -> bool {
    matches!(code, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
}

async fn respond(state: &PageState, visitor: &Visitor, request: PageRequest) -> Response {
    let (code, content) = render(state, visitor, request.clone()).await;
    let challenge = (code == StatusCode::UNAUTHORIZED).then_some([(header::WWW_AUTHENTICATE, "Bearer")]);
    (code, challenge, Html(frame(&request, visitor, &content).into_string())).into_response()
}
