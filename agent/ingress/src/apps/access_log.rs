//! The access log of apps that ask for one. A request only appends to a buffer, and is left out when that is full: it never waits for
//! the agent or the disk.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use bellows_agent_core::traffic::RoutedApp;
use bellows_agent_core::{AppId, ReplicaId};
use bellows_proto::ingress::{AccessRecord, AccessRecords};
use bellows_proto::node::LoggedApp;

/// Records of one app that wait for the agent.
const MAX_BUFFERED_BYTES: usize = 1 << 20;
/// A longer method, host or path is cut off.
const MAX_TEXT_BYTES: usize = 2_048;
/// The status that nginx logs when the client has disconnected before the response.
const CLIENT_GONE: u32 = 499;

#[derive(Default)]
pub(crate) struct AccessLog {
    /// With their size in bytes.
    apps: Mutex<BTreeMap<AppId, (AccessRecords, usize)>>,
    has_records: Condvar,
}

/// What a request says about itself.
pub(crate) struct RequestLine<'a> {
    pub(crate) client: IpAddr,
    pub(crate) method: &'a str,
    pub(crate) host: &'a str,
    /// May have a query.
    pub(crate) target: &'a str,
}

/// A request that is logged when it is dropped, however it has ended.
pub(crate) struct LoggedRequest {
    log: Arc<AccessLog>,
    app: Arc<RoutedApp>,
    record: AccessRecord,
    arrived_at: Instant,
    /// The time until it was handed to a replica. Absent if it never was.
    held: Option<Duration>,
}

impl AccessLog {
    pub(crate) fn begin(self: &Arc<Self>, app: Arc<RoutedApp>, request: &RequestLine<'_>) -> LoggedRequest {
        let record = AccessRecord {
            client: request.client.to_canonical().to_string(),
            method: shortened(request.method),
            host: shortened(request.host),
            path: shortened(request.target.split('?').next().unwrap_or_default()),
            status: CLIENT_GONE,
            ..AccessRecord::default()
        };
        LoggedRequest { log: self.clone(), app, record, arrived_at: Instant::now(), held: None }
    }

    /// Blocks until there is a record.
    pub(crate) fn wait(&self) {
        drop(self.has_records.wait_while(self.lock(), |apps| apps.is_empty()).unwrap_or_else(PoisonError::into_inner));
    }

    pub(crate) fn take(&self) -> Vec<AccessRecords> {
        let apps = std::mem::take(&mut *self.lock());
        apps.into_values().map(|(records, _)| records).collect()
    }

    /// Reads the clock under the lock, so that the records of all threads are in the order of their times.
    fn add(&self, app: &RoutedApp, mut record: AccessRecord) {
        let mut apps = self.lock();
        if apps.is_empty() {
            self.has_records.notify_one();
        }
        let (records, bytes) = apps.entry(app.app).or_default();
        records.app.get_or_insert_with(|| LoggedApp { tenant: app.tenant.clone(), name: app.name.clone() });
        if *bytes >= MAX_BUFFERED_BYTES {
            records.dropped += 1;
            return;
        }
        record.at_unix_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        *bytes += size_of::<AccessRecord>() + record.method.len() + record.host.len() + record.path.len();
        records.records.push(record);
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<AppId, (AccessRecords, usize)>> {
        self.apps.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl LoggedRequest {
    pub(crate) fn handed_to(&mut self, replica: ReplicaId) {
        self.record.replica = Some(replica.into());
        self.held = Some(self.arrived_at.elapsed());
    }

    /// The replica has not taken the request after all.
    pub(crate) fn taken_back(&mut self) {
        self.record.replica = None;
        self.held = None;
    }

    pub(crate) fn answered(&mut self, status: u16) {
        self.record.status = status.into();
    }
}

impl Drop for LoggedRequest {
    fn drop(&mut self) {
        let duration = self.arrived_at.elapsed();
        self.record.duration_us = duration.as_micros() as u64;
        self.record.held_us = self.held.unwrap_or(duration).as_micros() as u64;
        self.log.add(&self.app, std::mem::take(&mut self.record));
    }
}

fn shortened(text: &str) -> String {
    bellows_types::wire::start_of(text, MAX_TEXT_BYTES).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_buffer_drops_the_requests_of_its_own_app_only() {
        let log = Arc::new(AccessLog::default());
        let app = |id| Arc::new(RoutedApp { app: AppId(id), name: format!("app{id}"), ..RoutedApp::default() });
        let long = format!("/{}?token=secret", "é".repeat(5_000));
        let request = RequestLine { client: [10, 0, 0, 1].into(), method: "GET", host: "a.test", target: &long };
        (0..1_000).for_each(|_| log.begin(app(1), &request).answered(200));
        drop(log.begin(app(2), &RequestLine { target: "/cart?token=secret", ..request }));
        let [busy, quiet] = log.take().try_into().expect("two apps");
        assert!(busy.dropped > 0 && busy.records.len() as u64 + busy.dropped == 1_000, "{}", busy.dropped);
        assert_eq!(busy.records[0].path.len(), MAX_TEXT_BYTES - 1);
        let [gone] = &quiet.records[..] else { panic!("{quiet:?}") };
        assert_eq!((&*gone.path, gone.status, gone.held_us, quiet.dropped), ("/cart", 499, gone.duration_us, 0));
    }
}
