//! One thread of the ingress: an event loop with its own listeners. A connection stays with its thread.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bellows_agent_core::traffic::route_table::HttpsPolicy;
use bellows_agent_core::traffic::{IngressRoute, Protocol, RouteTable, RouteTimeouts};
use bellows_agent_core::{AppId, ReplicaId};
use tokio::sync::watch;

use super::listeners::Acceptors;
use super::routes::LogPosition;
use super::state::IngressState;
use crate::Shutdown;
use crate::apps::app::AppIngress;
use crate::apps::app_port::AppPort;
use crate::apps::dialer::Dialer;
use crate::calls::callers::EntryPoint;
use crate::connections::deadline::check_deadlines;
use crate::connections::ports::ListenerRole;
use crate::http1::upstream::{ConnectionPool, ReplicaPort};
use crate::http2::UpstreamH2Stream;
use crate::http2::pool::H2Pool;
use crate::link::{LinkPool, VolumeStreams};

/// Interval at which idle connections to replicas are checked.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);
/// Interval at which a shutdown checks for open requests.
const SHUTDOWN_POLL: Duration = Duration::from_millis(5);
/// The same for a handover, which may take hours.
const HANDOVER_POLL: Duration = Duration::from_millis(100);
/// During a shutdown, idle connections stay open for this long: their client may just be sending a request.
const SHUTDOWN_IDLE_TIME: Duration = Duration::from_millis(200);

pub(crate) struct IngressWorker {
    pub(crate) number: usize,
    pub(crate) state: Arc<IngressState>,
    pub(crate) pool: ConnectionPool,
    h2_pool: H2Pool,
    pub(crate) dialer: Arc<dyn Dialer>,
    /// The leader has sent its list of apps.
    pub(crate) has_routes: watch::Sender<bool>,
    pub(crate) route_table: RefCell<RouteTable>,
    route_position: LogPosition,
    /// Apps that this thread has used, to avoid the shared lock.
    apps: RefCell<BTreeMap<AppId, Arc<AppIngress>>>,
    pub(crate) acceptors: RefCell<BTreeMap<ListenerRole, Acceptors>>,
    pub(crate) links: LinkPool,
    pub(crate) volume_streams: VolumeStreams,
    /// Remote replicas whose owners were asked to report capacity.
    pub(crate) awaiting_capacity: RefCell<BTreeSet<(AppId, ReplicaId)>>,
    shutdown: watch::Receiver<Option<Shutdown>>,
    active: Cell<usize>,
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
            route_position: LogPosition::default(),
            apps: RefCell::default(),
            acceptors: RefCell::default(),
            links: LinkPool::default(),
            volume_streams: VolumeStreams::default(),
            awaiting_capacity: RefCell::default(),
            shutdown: shutdown.clone(),
            active: Cell::new(0),
        });
        tokio::task::spawn_local(check_deadlines());
        tokio::task::spawn_local(worker.clone().close_idle_connections());
        tokio::task::spawn_local(worker.clone().receive_connections());
        tokio::task::spawn_local(worker.clone().receive_callers());
        tokio::task::spawn_local(worker.clone().receive_calls_of_agent());
        tokio::task::spawn_local(worker.clone().follow_routes());
        if shutdown.wait_for(Option::is_some).await.is_ok() {
            worker.drain().await;
        }
    }

    /// Also runs during a handover: open connections can bring new requests.
    async fn follow_routes(self: Rc<Self>) {
        let mut routes = self.state.routes.subscribe();
        let mut listeners = self.state.listeners.subscribe();
        loop {
            // A listener is added after its routes. Reading it first ensures that its connections find them.
            let mut wanted = listeners.borrow_and_update().clone();
            self.update_routes();
            // Until the list of apps is known, connections wait in the kernel.
            wanted.retain(|role, _| *self.has_routes.borrow() || !matches!(role, ListenerRole::Routes(_)));
            self.update_listeners(&wanted);
            tokio::select! {
                changed = routes.changed() => if changed.is_err() { return },
                changed = listeners.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Applies the changes that this thread's table lacks.
    pub(crate) fn update_routes(&self) {
        for change in self.state.routes.take(&self.route_position) {
            let affected = self.route_table.borrow_mut().update(&change);
            self.has_routes.send_replace(true);
            for app in affected.removed_apps {
                self.apps.borrow_mut().remove(&app);
                self.volume_streams.forget(app);
            }
            let with_volumes = affected.changed_apps.iter().filter_map(|app| Some((app.app, app.volumes.node?)));
            with_volumes.for_each(|(app, node)| self.volume_streams.close_outdated(app, node));
        }
    }

    /// Finds the app for a request, and the app's port.
    pub(crate) fn find_app(&self, entry: &EntryPoint, host: &str, path: &str) -> Option<(Arc<AppIngress>, AppPort)> {
        let listen = match entry {
            EntryPoint::Port(port) | EntryPoint::Https { port, .. } => *port,
            EntryPoint::Call(call) => {
                let (app, protocol) = self.called_app(call)?;
                let port = AppPort {
                    number: call.port,
                    http2: protocol == Protocol::Http2,
                    max_body: u64::MAX,
                    timeouts: RouteTimeouts::default(),
                    https: HttpsPolicy::Optional,
                    has_no_wake: false,
                };
                return Some((self.app(app), port));
            }
        };
        let table = self.route_table.borrow();
        let found = table.find(listen, host, path)?;
        let IngressRoute { port: number, protocol, max_body, timeouts, https, .. } = *found.route;
        let max_body = max_body.map_or(u64::MAX, |limit| limit.0);
        let port = AppPort {
            number,
            http2: protocol == Protocol::Http2,
            max_body,
            timeouts,
            https,
            has_no_wake: !found.route.no_wake.is_empty(),
        };
        Some((self.app(found.app), port))
    }

    /// A connection from the network can be older than the loopback route that has its port now.
    pub(crate) fn is_open_to(&self, entry: &EntryPoint, client: std::net::IpAddr) -> bool {
        let (EntryPoint::Port(port) | EntryPoint::Https { port, .. }) = entry else { return true };
        client.to_canonical().is_loopback() || !self.route_table.borrow().is_loopback(*port)
    }

    /// Returns whether a request matches the `no_wake` of its route.
    pub(crate) fn is_no_wake(&self, entry: &EntryPoint, host: &str, path: &str, user_agent: &str) -> bool {
        let (EntryPoint::Port(listen) | EntryPoint::Https { port: listen, .. }) = entry else { return false };
        let table = self.route_table.borrow();
        table
            .find(*listen, host, path)
            .is_some_and(|found| found.route.no_wake.iter().any(|one| one.matches(path, user_agent)))
    }

    pub(crate) fn app(&self, app: AppId) -> Arc<AppIngress> {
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
            let out_of_rotation = |replica| self.is_shutting_down() || !self.state.local_replicas.in_rotation(replica);
            self.pool.close_idle(out_of_rotation);
            self.h2_pool.close_idle(out_of_rotation);
        }
    }

    /// Tells whether open requests still have time during a shutdown.
    fn may_continue(&self) -> bool {
        let Some(Shutdown { deadline, drain_since, .. }) = *self.shutdown.borrow() else { return true };
        let table = self.route_table.borrow();
        let drains = |since: Instant| {
            let apps = self.state.apps().into_iter().filter(|app| app.has_requests());
            let longest = apps.filter_map(|app| table.app(app.id)).map(|app| app.drain_deadline.0).max();
            Instant::now() < since + Duration::from_millis(longest.unwrap_or(0))
        };
        Instant::now() < deadline || drain_since.is_some_and(drains)
    }

    fn keeps_idle_connections(&self) -> bool {
        self.shutdown.borrow().is_some_and(|shutdown| shutdown.keeps_idle_connections)
    }

    /// The first thread expires the held requests of all, so it must not end before the others.
    fn has_work(&self) -> bool {
        self.active.get() > 0 || (self.keeps_idle_connections() && self.state.thread_balance.connections() > 0)
    }

    /// Waits for open requests until the deadline.
    async fn drain(&self) {
        let idle_until = Instant::now() + SHUTDOWN_IDLE_TIME;
        while (Instant::now() < idle_until || self.has_work()) && self.may_continue() {
            tokio::time::sleep(if self.keeps_idle_connections() { HANDOVER_POLL } else { SHUTDOWN_POLL }).await;
        }
        if self.active.get() > 0 {
            tracing::warn!(requests = self.active.get(), "the ingress stops and aborts requests that are still open");
        }
    }
}
