//! One thread of the ingress: an event loop with its own listeners. A connection stays with its thread.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bellows_agent_core::traffic::{IngressRoute, Protocol, RouteChange, RouteTable, RouteTimeouts};
use bellows_agent_core::{AppId, ReplicaId};
use tokio::sync::watch;
use tokio::task::AbortHandle;

use super::Shutdown;
use super::app::AppIngress;
use super::app_port::AppPort;
use super::callers::EntryPoint;
use super::deadline::check_deadlines;
use super::dialer::Dialer;
use super::http1::upstream::{ConnectionPool, ReplicaPort};
use super::http2::UpstreamH2Stream;
use super::http2::pool::H2Pool;
use super::link::LinkPool;
use super::state::IngressState;

/// Interval at which idle connections to replicas are checked.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);
/// Interval at which a shutdown checks for open requests.
const SHUTDOWN_POLL: Duration = Duration::from_millis(5);
/// During a shutdown, idle connections stay open for this long: their client may just be sending a request.
const SHUTDOWN_IDLE_TIME: Duration = Duration::from_millis(200);

pub(crate) struct IngressWorker {
    pub(crate) number: usize,
    pub(crate) state: Arc<IngressState>,
    pub(crate) pool: ConnectionPool,
    h2_pool: H2Pool,
    pub(super) dialer: Arc<dyn Dialer>,
    /// The leader has sent its list of apps.
    pub(super) has_routes: watch::Sender<bool>,
    pub(super) route_table: RefCell<RouteTable>,
    /// Apps that this thread has used, to avoid the shared lock.
    apps: RefCell<BTreeMap<AppId, Arc<AppIngress>>>,
    pub(super) listeners: RefCell<BTreeMap<u16, AbortHandle>>,
    /// Ports that routes need and that could not be opened.
    pub(super) failed_ports: RefCell<BTreeSet<u16>>,
    pub(super) links: LinkPool,
    /// Remote replicas whose owners were asked to report capacity.
    pub(super) awaiting_capacity: RefCell<BTreeSet<(AppId, ReplicaId)>>,
    shutdown: watch::Receiver<Option<Shutdown>>,
    active: Cell<usize>,
    pub(super) link_listener: RefCell<Option<AbortHandle>>,
}

/// Delays a shutdown until it is dropped. Held by requests, raw TCP connections and requests of other ingresses.
pub(crate) struct ActiveRequest(Rc<IngressWorker>);

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        self.0.active.set(self.0.active.get() - 1);
    }
}

impl IngressWorker {
    /// Serves until the ingress is dropped or shut down.
    pub(crate) async fn run(
        number: usize,
        state: Arc<IngressState>,
        pool: ConnectionPool,
        dialer: Arc<dyn Dialer>,
        mut shutdown: watch::Receiver<Option<Shutdown>>,
    ) {
        let worker = Rc::new(Self {
            number,
            state: state.clone(),
            pool,
            h2_pool: H2Pool::default(),
            dialer,
            has_routes: watch::Sender::new(false),
            route_table: RefCell::default(),
            apps: RefCell::default(),
            listeners: RefCell::default(),
            failed_ports: RefCell::default(),
            links: LinkPool::default(),
            awaiting_capacity: RefCell::default(),
            shutdown: shutdown.clone(),
            active: Cell::new(0),
            link_listener: RefCell::default(),
        });
        tokio::task::spawn_local(check_deadlines());
        tokio::task::spawn_local(worker.clone().close_idle_connections());
        tokio::task::spawn_local(worker.clone().receive_connections());
        worker.listen_for_links();
        tokio::task::spawn_local(worker.clone().receive_callers());
        let mut routes = state.routes.subscribe();
        loop {
            worker.apply_routes(&routes.take());
            tokio::select! {
                exists = routes.changed() => if !exists { return },
                _ = shutdown.wait_for(Option::is_some) => return worker.drain().await,
            }
        }
    }

    fn apply_routes(self: &Rc<Self>, changes: &[Arc<RouteChange>]) {
        let mut ports = BTreeSet::new();
        for change in changes {
            let affected = self.route_table.borrow_mut().update(change);
            ports.extend(affected.ports);
            self.has_routes.send_replace(true);
            affected.removed_apps.iter().for_each(|app| drop(self.apps.borrow_mut().remove(app)));
        }
        self.update_listeners(ports);
    }

    /// Finds the app for a request, and the app's port.
    pub(crate) fn find_app(&self, entry: &EntryPoint, host: &str, path: &str) -> Option<(Arc<AppIngress>, AppPort)> {
        let listen = match entry {
            EntryPoint::Port(listen) => *listen,
            EntryPoint::Call(call) => {
                let (app, protocol) = self.called_app(call)?;
                let port = AppPort {
                    number: call.port,
                    http2: protocol == Protocol::Http2,
                    max_body: u64::MAX,
                    timeouts: RouteTimeouts::default(),
                };
                return Some((self.app(app), port));
            }
        };
        let table = self.route_table.borrow();
        let found = table.find(listen, host, path)?;
        let IngressRoute { port: number, protocol, max_body, timeouts, .. } = *found.route;
        let max_body = max_body.map_or(u64::MAX, |limit| limit.0);
        let port = AppPort { number, http2: protocol == Protocol::Http2, max_body, timeouts };
        Some((self.app(found.app), port))
    }

    pub(super) fn app(&self, app: AppId) -> Arc<AppIngress> {
        let mut apps = self.apps.borrow_mut();
        apps.entry(app).or_insert_with(|| self.state.app(app)).clone()
    }

    /// Opens a stream to a local replica that speaks HTTP/2.
    pub(crate) async fn h2_stream(&self, port: ReplicaPort) -> std::io::Result<Rc<UpstreamH2Stream>> {
        self.h2_pool.stream(&self.pool, port).await
    }

    pub(crate) fn is_shutting_down(&self) -> bool {
        self.shutdown.borrow().is_some()
    }

    pub(crate) fn shutdown_signal(&self) -> watch::Receiver<Option<Shutdown>> {
        self.shutdown.clone()
    }

    pub(crate) fn begin_request(self: &Rc<Self>) -> ActiveRequest {
        self.active.set(self.active.get() + 1);
        ActiveRequest(self.clone())
    }

    async fn close_idle_connections(self: Rc<Self>) {
        let mut interval = tokio::time::interval(SWEEP_INTERVAL);
        loop {
            interval.tick().await;
            let out_of_rotation = |replica| !self.state.local_replicas.in_rotation(replica);
            self.pool.close_idle(out_of_rotation);
            self.h2_pool.close_idle(out_of_rotation);
        }
    }

    /// Tells whether open requests still have time during a shutdown.
    fn may_continue(&self) -> bool {
        let Some(Shutdown { deadline, drain_since }) = *self.shutdown.borrow() else { return true };
        let table = self.route_table.borrow();
        let drains = |since: Instant| {
            let apps = self.state.apps().into_iter().filter(|app| app.has_requests());
            let longest = apps.filter_map(|app| table.app(app.id)).map(|app| app.drain_deadline.0).max();
            Instant::now() < since + Duration::from_millis(longest.unwrap_or(0))
        };
        Instant::now() < deadline || drain_since.is_some_and(drains)
    }

    /// Stops listening and waits for open requests until the deadline.
    async fn drain(&self) {
        for task in self.listeners.borrow().values().chain(&*self.link_listener.borrow()) {
            task.abort();
        }
        let mut interval = tokio::time::interval(SHUTDOWN_POLL);
        let idle_until = Instant::now() + SHUTDOWN_IDLE_TIME;
        while (Instant::now() < idle_until || self.active.get() > 0) && self.may_continue() {
            interval.tick().await;
        }
        if self.active.get() > 0 {
            tracing::warn!(requests = self.active.get(), "the ingress stops and aborts requests that are still open");
        }
    }
}
