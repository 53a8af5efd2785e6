//! One GET request to the source of a metric. Redirects are not followed, so credentials go to no other host.

use base64::prelude::{BASE64_STANDARD, Engine};
use bellows_types::app::metrics::{HeaderContent, SourceHeader, SourceOptions};
use bellows_types::error_chain;
use http::header::{ACCEPT, AUTHORIZATION, HOST, HeaderName, HeaderValue, USER_AGENT};
use http::{Request, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Body;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::task::JoinSet;
use url::{Position, Url};

use super::SourceResult;
use super::dial::SourceNetwork;

const MAX_ANSWER_BYTES: usize = 1 << 20;

/// Returns the status, and the body if that is JSON.
pub(super) async fn get_json(
    network: &SourceNetwork,
    url: &Url,
    options: &SourceOptions,
) -> SourceResult<(StatusCode, Option<Value>)> {
    let request = request(network, url, options)?;
    let address = (url.host_str().unwrap_or_default(), url.port_or_known_default().unwrap_or_default());
    let stream = network.connect(address, url.scheme() == "https", options).await?;
    let failed = |error: hyper::Error| format!("the request to {} has failed: {}", address.0, error_chain(&error));
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(failed)?;
    // Closes the connection when this future ends or is dropped.
    let mut tasks = JoinSet::new();
    tasks.spawn(connection);
    let (head, body) = sender.send_request(request).await.map_err(failed)?.into_parts();
    Ok((head.status, read_json(body).await?))
}

/// Some servers end a body by closing the connection without TLS's close_notify. An object or a list shows by itself that it is
/// complete, while a number may have been cut off.
async fn read_json<B>(mut body: B) -> SourceResult<Option<Value>>
where
    B: Body<Data: AsRef<[u8]>, Error: std::error::Error + 'static> + Unpin,
{
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        match frame {
            Ok(frame) => bytes.extend_from_slice(frame.data_ref().map_or(&[][..], AsRef::as_ref)),
            Err(error) => {
                let whole =
                    serde_json::from_slice(&bytes).ok().filter(|json: &Value| json.is_object() || json.is_array());
                return whole.map(Some).ok_or_else(|| format!("the answer may be incomplete: {}", error_chain(&error)));
            }
        }
        if bytes.len() > MAX_ANSWER_BYTES {
            return Err("the answer is too large; it may have at most 1 MiB".to_owned());
        }
    }
    Ok(serde_json::from_slice(&bytes).ok())
}

/// Fails unless the request has succeeded with a JSON document.
pub(super) fn require_json((status, body): (StatusCode, Option<Value>)) -> SourceResult<Value> {
    match status {
        StatusCode::PARTIAL_CONTENT => Err(format!("the answer is partial: it has status {status}")),
        _ if status.is_success() => body.ok_or_else(|| "the answer is not JSON".to_owned()),
        _ if status.is_redirection() => {
            Err(format!("the answer has status {status}; use the URL that it redirects to"))
        }
        _ => Err(format!("the answer has status {status}")),
    }
}

fn request(network: &SourceNetwork, url: &Url, options: &SourceOptions) -> SourceResult<Request<String>> {
    let mut request = Request::get(&url[Position::BeforePath..Position::AfterQuery])
        .header(HOST, &url[Position::BeforeHost..Position::AfterPort])
        .header(USER_AGENT, "bellows-metrics")
        .header(ACCEPT, "application/json");
    let (user, password) = (options.username.as_deref(), network.password(options)?);
    if let Some(token) = network.secret(options.token_secret.as_ref())? {
        request = request.header(AUTHORIZATION, format!("Bearer {token}"));
    } else if user.or(password).is_some() {
        let credentials = format!("{}:{}", user.unwrap_or_default(), password.unwrap_or_default());
        request = request.header(AUTHORIZATION, format!("Basic {}", BASE64_STANDARD.encode(credentials)));
    }
    let mut request =
        request.body(String::new()).map_err(|error| format!("the URL or the token cannot be sent: {error}"))?;
    for header in &options.headers {
        let value = match &header.value {
            HeaderContent::Text(text) => text,
            HeaderContent::Secret(name) => network.secret(Some(name))?.unwrap_or_default(),
        };
        set_header(&mut request, header, value)?;
    }
    Ok(request)
}

/// Replaces a default such as `Host`. The value may be a credential, so no error repeats it.
fn set_header(request: &mut Request<String>, header: &SourceHeader, value: &str) -> SourceResult<()> {
    let name = HeaderName::try_from(&header.name).map_err(|_| "a header has an invalid name")?;
    let mut value = HeaderValue::from_str(value).map_err(|_| {
        let origin = header.secret().map_or_else(|| "the value".to_owned(), |secret| format!("secret {secret}"));
        format!("{origin} cannot be sent as header {}; set it to one line without control characters", header.name)
    })?;
    value.set_sensitive(true);
    request.headers_mut().insert(name, value);
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::{Error, ErrorKind};

    use http_body_util::StreamBody;
    use hyper::body::{Bytes, Frame};

    use super::*;

    #[test]
    fn a_header_replaces_a_default_and_a_secret_cannot_add_lines() {
        let header = SourceHeader { name: "Accept".to_owned(), value: HeaderContent::Secret("key".to_owned()) };
        let mut request = Request::get("/").header(ACCEPT, "application/json").body(String::new()).expect("valid");
        assert_eq!(set_header(&mut request, &header, "hidden"), Ok(()));
        assert_eq!(request.headers().get_all(ACCEPT).iter().collect::<Vec<_>>(), ["hidden"]);
        assert!(!format!("{request:?}").contains("hidden"));
        for value in ["hidden\r\nX-Other: 1", "hidden\nmore", "hidden\0"] {
            let error = set_header(&mut request, &header, value).expect_err("it would break the request");
            assert!(
                error.contains("secret key cannot be sent as header Accept") && !error.contains("hidden"),
                "{error}"
            );
        }
    }

    #[test]
    fn partial_content_is_no_value() {
        let error = require_json((StatusCode::PARTIAL_CONTENT, Some(1.into()))).expect_err("it is partial");
        assert!(error.contains("partial"), "{error}");
    }

    #[tokio::test]
    async fn an_answer_that_ends_abruptly_counts_only_if_it_is_complete_by_itself() {
        for (text, is_complete) in [(r#"{"n": 12}"#, true), ("[12]", true), (r#"{"n": 12"#, false), ("12", false)] {
            let frames = [Ok(Frame::data(Bytes::from(text))), Err(Error::from(ErrorKind::UnexpectedEof))];
            let read = read_json(StreamBody::new(tokio_stream::iter(frames))).await;
            assert_eq!(read.is_ok(), is_complete, "{text}: {read:?}");
        }
    }
}
