//! A client's connection: reads one request after the other and forwards each to its app.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use crate::apps::permit::NoWakeRequest;
use bellows_agent_core::traffic::route_table::HttpsPolicy;

use super::exchange::{Exchange, ExchangeResult, HALF_CLOSE_WITHIN};
use super::framing::BodyFraming;
use super::request::{ClientInfo, InvalidRequest, MAX_HEADER_SIZE, MethodKind, RequestHeader};
use crate::apps::access_log::{LoggedRequest, RequestLine};
use crate::apps::app::{AdmissionResult, AppIngress};
use crate::apps::permit::{HeldRequest, RequestPermit};
use crate::apps::sticky::RequestIdentity;
use crate::calls::callers::EntryPoint;
use crate::connections::buffer::PooledBuffer;
use crate::connections::stream::{ByteStream, receive, send};
use crate::http2;
use crate::responses::error_response::ErrorResponse;
use crate::responses::https::RoutedRequest;
use crate::threads::worker::IngressWorker;

/// A call between apps that has passed more proxies is taken for a loop.
const MAX_HOPS: usize = 32;
/// HTTP clients send their request as soon as they are connected.
const SILENT_CALLER_AFTER: Duration = Duration::from_secs(2);
/// Time for sending a response of the ingress.
const RESPOND_TIMEOUT: Duration = Duration::from_secs(10);
/// Limits of the lingering close (the defaults of nginx): how long the client may send after the last response, in total and without a pause.
const LINGER_TIME: Duration = Duration::from_secs(30);
const LINGER_PAUSE: Duration = Duration::from_secs(5);

pub(crate) struct ClientConnection<S> {
    pub(crate) stream: S,
    pub(crate) client: ClientInfo,
    pub(crate) entry: EntryPoint,
    pub(crate) worker: Rc<IngressWorker>,
    /// Until the next request. Set by the route of the previous one.
    keep_alive: Cell<Duration>,
    /// The app and the arrival of a request whose response is not counted yet.
    uncounted: Cell<Option<(Arc<AppIngress>, Instant)>>,
    /// The current request, if its app has an access log.
    logged: RefCell<Option<Box<LoggedRequest>>>,
}

/// Start of each HTTP/2 connection, and of no HTTP/1.1 request.
const H2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n";

/// State of the connection after a series of requests.
enum SeriesEnd {
    Idle,
    Closed,
    /// The client speaks HTTP/2. Contains the received bytes.
    Http2(Vec<u8>),
}

/// What to do with the connection after a request.
pub(crate) enum AfterRequest {
    KeepAlive,
    /// Close it so that the client can still read the response.
    Close,
    /// Abort it: the client is gone, or must notice that the response is incomplete.
    Abort,
    /// The same, for a client that notices an incomplete response only by a connection reset.
    Reset,
}

impl<S: ByteStream> ClientConnection<S> {
    pub(crate) fn new(stream: S, client: ClientInfo, entry: EntryPoint, worker: Rc<IngressWorker>) -> Self {
        let keep_alive = Cell::new(worker.state.timeouts.keep_alive);
        Self { stream, client, entry, worker, keep_alive, uncounted: Cell::default(), logged: RefCell::default() }
    }

    pub(super) fn count_response(&self, status: u16) {
        if let Some((app, arrival)) = self.uncounted.take() {
            app.statistics.add_response(status, arrival.elapsed());
        }
        self.update_logged(|request| request.answered(status));
    }

    pub(super) fn update_logged(&self, update: impl FnOnce(&mut LoggedRequest)) {
        if let Some(request) = self.logged.borrow_mut().as_deref_mut() {
            update(request);
        }
    }

    fn begin_logging(&self, app: &AppIngress, request: &RequestHeader, bytes: &[u8]) {
        let table = self.worker.route_table.borrow();
        // Cloning the app for every request would make all threads write to its counter.
        let Some(app) = table.app(app.id).filter(|app| app.has_access_log).and_then(|app| table.shared_app(app.app))
        else {
            return;
        };
        let (method, host, target) = (request.method(bytes), request.host(bytes), request.path(bytes));
        let line = RequestLine { client: self.client.address, method, host, target };
        self.logged.replace(Some(Box::new(self.worker.state.access_log.begin(app, &line))));
    }

    /// Serves the connection until it ends. If the client speaks HTTP/2, returns the stream and the bytes that were received.
    ///
    /// An idle connection occupies only this future: everything that a request needs is boxed.
    pub(crate) async fn serve(self) -> Option<(S, Vec<u8>)> {
        if self.entry.caller().is_some() {
            Box::pin(self.note_silent_caller()).await;
        }
        let mut first = true;
        loop {
            self.stream.deadline().set(self.keep_alive.get());
            if poll_fn(|cx| self.stream.poll_readable(cx)).await.is_err() {
                return None;
            }
            match Box::pin(self.serve_series(first)).await {
                SeriesEnd::Idle => first = false,
                SeriesEnd::Closed => return None,
                SeriesEnd::Http2(received) => return Some((self.stream, received)),
            }
        }
    }

    /// Returns when the caller has sent something, or after [`SILENT_CALLER_AFTER`].
    async fn note_silent_caller(&self) {
        let readable = poll_fn(|cx| self.stream.poll_readable(cx));
        if tokio::time::timeout(SILENT_CALLER_AFTER, readable).await.is_err() {
            self.worker.note_other_protocol(&self.entry, true);
        }
    }

    /// Serves requests that follow each other without a pause.
    async fn serve_series(&self, mut first: bool) -> SeriesEnd {
        let active = self.worker.begin_request();
        let mut inbound = PooledBuffer::new();
        loop {
            let after = match self.read_header(&mut inbound).await {
                Ok(Some(request)) => self.serve_request(&mut inbound, request).await,
                Ok(None) if inbound.is_empty() => return SeriesEnd::Closed,
                Ok(None) => self.respond(ErrorResponse::header_timeout(), method_of(&inbound)).await,
                Err(_) if first && inbound.filled().starts_with(H2_PREFACE) => {
                    self.stream.deadline().clear();
                    return SeriesEnd::Http2(inbound.filled().to_vec());
                }
                Err(error) => {
                    if memchr::memmem::find(inbound.filled(), b" HTTP/1.").is_none() {
                        self.worker.note_other_protocol(&self.entry, false);
                    }
                    self.respond(ErrorResponse::invalid(error), method_of(&inbound)).await
                }
            };
            first = false;
            match after {
                AfterRequest::KeepAlive if inbound.is_empty() && !self.receive_available(&mut inbound).await => {
                    return SeriesEnd::Idle;
                }
                AfterRequest::KeepAlive => {}
                AfterRequest::Close => {
                    drop(active);
                    self.linger(&mut inbound).await;
                    return SeriesEnd::Closed;
                }
                AfterRequest::Abort => {
                    self.stream.abort();
                    return SeriesEnd::Closed;
                }
                AfterRequest::Reset => {
                    self.stream.reset();
                    return SeriesEnd::Closed;
                }
            }
        }
    }

    /// Receives what has already arrived. Returns false if there is nothing; an end is noticed by the next read.
    async fn receive_available(&self, inbound: &mut PooledBuffer) -> bool {
        let received = poll_fn(|cx| match self.stream.poll_recv(cx, inbound.spare()) {
            Poll::Ready(Ok(count)) => Poll::Ready(Some(count)),
            Poll::Ready(Err(_)) => Poll::Ready(Some(0)),
            Poll::Pending => Poll::Ready(None),
        });
        let received = received.await;
        inbound.advance(received.unwrap_or(0));
        received.is_some()
    }

    /// Returns `None` when the connection ends or times out before the header is complete.
    async fn read_header(&self, inbound: &mut PooledBuffer) -> Result<Option<RequestHeader>, InvalidRequest> {
        self.stream.deadline().set_for_reading(self.worker.state.timeouts.request_header);
        loop {
            if !inbound.is_empty()
                && let Some(request) = RequestHeader::parse(inbound.filled())?
            {
                return Ok(Some(request));
            }
            debug_assert!(inbound.filled().len() < MAX_HEADER_SIZE);
            match receive(&self.stream, inbound.spare()).await {
                Ok(0) | Err(_) => return Ok(None),
                Ok(count) => inbound.advance(count),
            }
        }
    }

    async fn serve_request(&self, inbound: &mut PooledBuffer, request: RequestHeader) -> AfterRequest {
        let method = request.method_kind;
        let after = match self.forward_request(inbound, request).await {
            Ok(after) => after,
            Err(response) => self.respond(response, method).await,
        };
        drop(self.logged.take());
        after
    }

    async fn forward_request(
        &self,
        inbound: &mut PooledBuffer,
        request: RequestHeader,
    ) -> Result<AfterRequest, ErrorResponse> {
        let (host, path) = (request.host(inbound.filled()), request.path(inbound.filled()));
        let found = self
            .worker
            .find_app(&self.entry, host, path)
            .filter(|_| self.worker.is_open_to(&self.entry, self.client.address));
        let (app, port) = found.ok_or_else(|| ErrorResponse::no_route(host, path))?;
        if let EntryPoint::Https { port, server_name } = &self.entry
            && self.worker.route_table.borrow().is_misdirected(*port, server_name, host, app.id)
        {
            return Err(ErrorResponse::misdirected(host, server_name));
        }
        self.begin_logging(&app, &request, inbound.filled());
        if port.https != HttpsPolicy::Optional {
            self.require_https(port.https, &request, inbound.filled())?;
        }
        self.uncounted.set(Some((app.clone(), Instant::now())));
        if self.entry.caller().is_some() && request.hops(inbound.filled()) > MAX_HOPS {
            return Err(ErrorResponse::call_loop(MAX_HOPS));
        }
        if matches!(request.body, BodyFraming::Length(length) if length > port.max_body) {
            return Err(ErrorResponse::body_too_large(port.max_body));
        }
        if port.http2 {
            http2::check_target(host, path).map_err(ErrorResponse::invalid)?;
        }
        let timeouts = self.worker.state.timeouts.for_route(port.timeouts, self.client.grpc);
        self.keep_alive.set(timeouts.keep_alive);
        let is_no_wake =
            port.has_no_wake && self.worker.is_no_wake(&self.entry, host, path, request.user_agent(inbound.filled()));
        if !is_no_wake {
            app.note_entry(&self.entry);
        }
        let identity = RequestIdentity::read(
            self.worker.route_table.borrow().app(app.id),
            &request,
            inbound.filled(),
            self.client,
        );
        let session = identity.session;
        let mut exchange = Exchange::new(self, request, identity, port.max_body, timeouts);
        let bytes = inbound.filled().len();
        let mut admission =
            if is_no_wake { app.arrive_without_wake(NoWakeRequest::new(bytes)) } else { app.arrive(bytes, session) };
        loop {
            if matches!(admission, Ok(AdmissionResult::Held(_))) {
                self.worker.note_held(&self.entry, app.id);
            }
            let permit = match admission.map_err(|reason| ErrorResponse::unavailable(&reason))? {
                AdmissionResult::Permitted(permit) => permit,
                AdmissionResult::Held(held) => match self.wait_for_permit(held, inbound, &mut exchange).await? {
                    Some(permit) => permit,
                    None => return Ok(AfterRequest::Abort),
                },
            };
            admission = match exchange.run(inbound, permit, port).await {
                ExchangeResult::Done(after) => return Ok(after),
                ExchangeResult::Failed(response) => return Err(response),
                ExchangeResult::Declined(permit, reason) => permit.declined(reason),
            };
        }
    }

    /// Fails with the response if the request does not go to the app.
    fn require_https(&self, policy: HttpsPolicy, request: &RequestHeader, bytes: &[u8]) -> Result<(), ErrorResponse> {
        let (EntryPoint::Port(listen) | EntryPoint::Https { port: listen, .. }) = self.entry else { return Ok(()) };
        let is_https = request.is_https(bytes, self.client);
        let routed = RoutedRequest { listen, host: request.host(bytes), path: request.path(bytes), is_https };
        self.worker.state.https.respond(policy, &routed).map_or(Ok(()), Err)
    }

    /// Waits for a permit and buffers what the client sends meanwhile. Returns `None` when the client disconnects.
    async fn wait_for_permit(
        &self,
        held: HeldRequest,
        inbound: &mut PooledBuffer,
        exchange: &mut Exchange<'_, S>,
    ) -> Result<Option<RequestPermit>, ErrorResponse> {
        self.stream.deadline().clear();
        let mut permit = std::pin::pin!(held.permit());
        let held_at = Instant::now();
        poll_fn(|cx| {
            if let Poll::Ready(permit) = permit.as_mut().poll(cx) {
                return Poll::Ready(permit.map(Some).map_err(|reason| ErrorResponse::unavailable(&reason)));
            }
            let was_open = !exchange.is_half_closed();
            match exchange.poll_client(cx, inbound) {
                Ok(()) if was_open && exchange.is_half_closed() && held_at.elapsed() > HALF_CLOSE_WITHIN => {
                    Poll::Ready(Ok(None))
                }
                Ok(()) => Poll::Pending,
                Err(_) => Poll::Ready(Ok(None)),
            }
        })
        .await
    }

    /// Sends a response of the ingress. The rest of the request is not read, so the connection is closed afterwards.
    async fn respond(&self, response: ErrorResponse, method: MethodKind) -> AfterRequest {
        self.count_response(response.status);
        self.stream.deadline().set(RESPOND_TIMEOUT);
        let text = if self.client.grpc { response.to_grpc() } else { response.to_http1(method) };
        match send(&self.stream, &text, b"").await {
            Ok(()) => AfterRequest::Close,
            Err(_) => AfterRequest::Abort,
        }
    }

    /// Discards what the client still sends before the connection is closed. Closing a socket with unread data resets the connection, and the
    /// client might lose the response. Many clients read it only after they have sent their whole request.
    async fn linger(&self, inbound: &mut PooledBuffer) {
        self.stream.deadline().set(LINGER_PAUSE);
        if poll_fn(|cx| self.stream.poll_close(cx)).await.is_err() {
            return;
        }
        let end = Instant::now() + LINGER_TIME;
        while Instant::now() < end {
            let unread = inbound.filled().len();
            inbound.consume(unread);
            match receive(&self.stream, inbound.spare()).await {
                Ok(0) | Err(_) => return,
                Ok(_) => self.stream.deadline().set(LINGER_PAUSE),
            }
        }
    }
}

/// Returns the method of a request that could not be parsed.
fn method_of(inbound: &PooledBuffer) -> MethodKind {
    if inbound.filled().starts_with(b"HEAD ") { MethodKind::Head } else { MethodKind::Other }
}
