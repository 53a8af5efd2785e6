//! Checks of the ingress's parsers for arbitrary input. The targets in `fuzz` run them under libFuzzer, and `seeded` runs them briefly as tests.
//!
//! Each check panics on a fault, and returns how many messages it has compared with another implementation. The first byte of an HTTP input
//! selects the circumstances.

mod executor;
mod http1;
mod http2;
mod hyper_reader;
mod proxy;
#[cfg(test)]
mod seeded;

pub use proxy::proxy_header;

use http1::Circumstances;

/// Takes what an HTTP/1 client sends.
pub fn http1_request(input: &[u8]) -> usize {
    let (circumstances, bytes) = Circumstances::split(input);
    let requests = http1::check_requests(bytes, circumstances);
    requests.iter().for_each(http2::check_request_to_app);
    requests.len()
}

/// Takes what an HTTP/1 app sends.
pub fn http1_response(input: &[u8]) -> usize {
    let (circumstances, bytes) = Circumstances::split(input);
    let response = http1::check_response(bytes, circumstances);
    response.inspect(|response| http2::check_response_to_client(response, circumstances)).into_iter().count()
}

/// Takes a stream of an HTTP/2 client, in the notation of `http2::frames`.
pub fn http2_request(input: &[u8]) -> usize {
    let (circumstances, stream) = Circumstances::split(input);
    http2::check_request_from_client(stream, circumstances).inspect(http2::check_request_to_app).into_iter().count()
}

/// Takes a stream of an HTTP/2 app, in the same notation.
pub fn http2_response(input: &[u8]) -> usize {
    let (circumstances, stream) = Circumstances::split(input);
    let response = http2::check_response_from_app(stream, circumstances);
    response.inspect(|response| http2::check_response_to_client(response, circumstances)).into_iter().count()
}
