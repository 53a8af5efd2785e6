//! A minimal reverse proxy on hyper, with the ingress's design: one event loop for each CPU, and a pool of connections in each.
//!
//! It has no routes, admission, retries or counters, so an ingress on hyper would cost at least as much. Only `bellows bench traffic` runs
//! it. It is in this crate to be compiled with the ingress's settings.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;

use http::header::{CONNECTION, FORWARDED, HOST};
use http::{HeaderName, HeaderValue, Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpSocket, TcpStream};
use tokio::runtime::Builder;
use tokio::task::{LocalSet, spawn_local};

type Pool = Rc<RefCell<Vec<SendRequest<Incoming>>>>;
type ForwardResult<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Serves until the process is killed.
pub fn run(listen: SocketAddr, app: SocketAddr, threads: usize) -> io::Result<()> {
    let serve =
        move || LocalSet::new().block_on(&Builder::new_current_thread().enable_all().build()?, accept(listen, app));
    let threads: Vec<_> = (0..threads).map(|_| std::thread::spawn(serve)).collect();
    threads.into_iter().try_for_each(|thread| thread.join().map_err(|_| io::Error::other("a thread panicked"))?)
}

async fn accept(listen: SocketAddr, app: SocketAddr) -> io::Result<()> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseport(true)?;
    socket.bind(listen)?;
    let (listener, pool) = (socket.listen(4_096)?, Pool::default());
    loop {
        let (stream, client) = listener.accept().await?;
        stream.set_nodelay(true)?;
        let value = |text: String| HeaderValue::try_from(text).expect("an address is a valid value");
        let client = [value(client.ip().to_string()), value(format!("for={};proto=http", client.ip()))];
        let pool = pool.clone();
        let service =
            hyper::service::service_fn(move |request| forward(with_client(request, &client), app, pool.clone()));
        let mut server = hyper::server::conn::http1::Builder::new();
        // A failed connection fails the load generator, which reports it.
        spawn_local(server.timer(TokioTimer::new()).serve_connection(TokioIo::new(stream), service));
    }
}

/// Sets the fields that the ingress sets.
fn with_client(mut request: Request<Incoming>, [address, forwarded]: &[HeaderValue; 2]) -> Request<Incoming> {
    let fields = request.headers_mut();
    fields.remove(CONNECTION);
    fields.append(const { HeaderName::from_static("x-forwarded-for") }, address.clone());
    fields.insert(const { HeaderName::from_static("x-forwarded-proto") }, HeaderValue::from_static("http"));
    fields.append(FORWARDED, forwarded.clone());
    if let Some(host) = fields.get(HOST).cloned() {
        fields.insert(const { HeaderName::from_static("x-forwarded-host") }, host);
    }
    request
}

async fn forward(request: Request<Incoming>, app: SocketAddr, pool: Pool) -> ForwardResult<Response<Incoming>> {
    // A connection is ready again once the body of its last response was read.
    let idle = pool.borrow().iter().rposition(SendRequest::is_ready);
    let mut sender = match idle {
        Some(at) => pool.borrow_mut().swap_remove(at),
        None => connect(app).await?,
    };
    let mut response = sender.send_request(request).await?;
    response.headers_mut().remove(CONNECTION);
    pool.borrow_mut().push(sender);
    Ok(response)
}

async fn connect(app: SocketAddr) -> ForwardResult<SendRequest<Incoming>> {
    let stream = TcpStream::connect(app).await?;
    stream.set_nodelay(true)?;
    let (sender, connection) = handshake(TokioIo::new(stream)).await?;
    spawn_local(connection);
    Ok(sender)
}
