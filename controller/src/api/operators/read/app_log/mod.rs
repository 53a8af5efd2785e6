//! The log of an app: asks the nodes that keep a part of it, and merges their lines by time.
//!
//! The lines from before the call are merged strictly, which needs an answer of each node. New lines are sent as they arrive.

mod merge;
mod node_reader;
mod nodes;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bellows_core::Core;
use bellows_proto::node::{AppLogCall, LoggedApp};
use bellows_proto::operator::{AppLogCursor, AppLogRequest, AppLogResponse};
use bellows_types::wire::InvalidField;
use bellows_types::{NodeId, log_pattern};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{StreamExt, StreamMap};
use tonic::Status;

use self::merge::LogMerge;
use self::node_reader::{NodeEvent, NodeReader, replace_tail_with_new_lines};
use self::nodes::LogNodes;
use crate::auth::ApiCall;
use crate::calls::CallHub;
use crate::services::Services;
use crate::status::{ResponseStream, not_leading};

/// How often a followed log looks for further nodes.
const NODE_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// What the next replies of all nodes may take together. Each node may be 16 replies ahead.
const BATCH_BYTES_OF_ALL: usize = 1 << 20;
const MAX_REPLICAS: usize = 100_000;

/// One client's call.
struct AppLogStream {
    services: Services,
    hub: CallHub,
    /// What each node gets, apart from its position.
    call: AppLogCall,
    merge: LogMerge,
    events: StreamMap<NodeId, ReceiverStream<NodeEvent>>,
    /// Aborted when the client disconnects.
    readers: JoinSet<()>,
    client: mpsc::Sender<Result<AppLogResponse, Status>>,
}

impl Services {
    /// The caller has checked that its client may read the log of `app`, which replaces the names in the request.
    pub(crate) async fn app_log(
        &self,
        by: &ApiCall,
        app: LoggedApp,
        request: AppLogRequest,
    ) -> Result<ResponseStream<AppLogResponse>, Status> {
        let AppLogRequest { filter, follow, tail_lines, from, .. } = request;
        let filter = filter.unwrap_or_default();
        log_pattern::compile(&filter.pattern)
            .map_err(|error| InvalidField::new("filter.pattern", error.to_string()))?;
        if filter.replicas.len() > MAX_REPLICAS {
            return Err(InvalidField::new("filter.replicas", format!("has more than {MAX_REPLICAS} elements")).into());
        }
        let began_unix_ms = from.as_ref().map_or(self.clock.now().0, |cursor| cursor.began_unix_ms);
        let nodes = LogNodes::find(self, &app).await?;
        if nodes.to_ask.is_empty() && from.is_none() {
            self.find_app((app.tenant.clone(), app.name.clone())).await?;
        }
        let batch_bytes = (BATCH_BYTES_OF_ALL / nodes.to_ask.len().max(16)) as u32;
        let filter = Some(filter);
        let call = AppLogCall { app: Some(app), filter, follow, tail_lines, from: None, began_unix_ms, batch_bytes };
        let mut merge = LogMerge::new(began_unix_ms);
        if let Some(notice) = nodes.notice().filter(|_| from.is_none()) {
            merge.add_notice(notice);
        }
        let (client, responses) = mpsc::channel(1);
        let stream = AppLogStream {
            services: self.clone(),
            hub: self.calls_of(by),
            call,
            merge,
            events: StreamMap::new(),
            readers: JoinSet::new(),
            client,
        };
        tokio::spawn(stream.serve(nodes.to_ask, from));
        Ok(Box::pin(ReceiverStream::new(responses)))
    }
}

impl AppLogStream {
    async fn serve(mut self, nodes: BTreeSet<NodeId>, from: Option<AppLogCursor>) {
        let client = self.client.clone();
        let result = tokio::select! {
            () = client.closed() => return,
            result = self.run(nodes, from) => result,
        };
        if let Err(status) = result {
            // The client may have disconnected.
            drop(client.send(Err(status)).await);
        }
    }

    async fn run(&mut self, mut nodes: BTreeSet<NodeId>, from: Option<AppLogCursor>) -> Result<(), Status> {
        let positions = from.map(|cursor| cursor.positions);
        nodes.extend(positions.iter().flat_map(BTreeMap::keys).map(|node| NodeId(*node)));
        self.add_nodes(nodes, positions.as_ref()).await?;
        self.send_earlier_lines(self.call.tail_lines.filter(|_| positions.is_none())).await?;
        let mut node_check = tokio::time::interval(NODE_CHECK_INTERVAL);
        while self.call.follow {
            tokio::select! {
                Some((node, event)) = self.events.next() => self.receive(node, event)?,
                _ = node_check.tick() => self.add_new_nodes().await?,
            }
            while self.merge.take_line(true) {
                self.send_if_large().await?;
            }
            self.send().await?;
        }
        Ok(())
    }

    async fn send_earlier_lines(&mut self, tail_lines: Option<u32>) -> Result<(), Status> {
        while let Some(node) = self.merge.awaited_node() {
            self.receive_from(node).await?;
        }
        let mut surplus = tail_lines.map_or(0, |wanted| self.merge.tail_lines().saturating_sub(wanted.into()));
        loop {
            while let Some(node) = self.merge.awaited_node() {
                // A cursor that was sent while lines are skipped would bring them back after a reconnect.
                if surplus == 0 {
                    self.send().await?;
                }
                self.receive_from(node).await?;
            }
            if !self.merge.take_line(surplus == 0) {
                return self.send().await;
            }
            surplus = surplus.saturating_sub(1);
            self.send_if_large().await?;
        }
    }

    /// `positions` is present if the stream has begun before: in an earlier call, or in this one.
    async fn add_nodes(
        &mut self,
        nodes: BTreeSet<NodeId>,
        positions: Option<&BTreeMap<u32, u64>>,
    ) -> Result<(), Status> {
        let named = move |core: &Core| -> Vec<_> {
            nodes.into_iter().filter_map(|node| Some((node, core.model().nodes.get(&node)?.name.clone()))).collect()
        };
        for (node, name) in self.services.driver.read(named).await? {
            let mut call = self.call.clone();
            call.from = positions.and_then(|positions| positions.get(&node.0)).copied();
            if positions.is_some() {
                replace_tail_with_new_lines(&mut call);
            }
            let (events, receiver) = mpsc::channel(1);
            let reader = NodeReader { hub: self.hub.clone(), node, call, events };
            self.readers.spawn(reader.run(positions.is_some()));
            self.events.insert(node, ReceiverStream::new(receiver));
            self.merge.add_node(node, name);
        }
        Ok(())
    }

    async fn add_new_nodes(&mut self) -> Result<(), Status> {
        self.require_leader()?;
        while self.readers.try_join_next().is_some() {}
        let app = self.call.app.clone().unwrap_or_default();
        let mut nodes = self.services.calls.with_log_locations(|locations| locations.nodes_of(&app));
        let read: BTreeSet<&NodeId> = self.events.keys().collect();
        nodes.retain(|node| !read.contains(node));
        if nodes.is_empty() { Ok(()) } else { self.add_nodes(nodes, Some(&BTreeMap::new())).await }
    }

    async fn receive_from(&mut self, node: NodeId) -> Result<(), Status> {
        let Some(mut events) = self.events.remove(&node) else { return self.receive(node, NodeEvent::Ended) };
        let event = events.next().await;
        self.events.insert(node, events);
        self.receive(node, event.unwrap_or(NodeEvent::Ended))
    }

    fn receive(&mut self, node: NodeId, event: NodeEvent) -> Result<(), Status> {
        if matches!(event, NodeEvent::Unreadable(_)) {
            self.require_leader()?;
        }
        self.merge.receive(node, event);
        Ok(())
    }

    /// The agents leave a controller that no longer leads. The client continues at the new leader.
    fn require_leader(&self) -> Result<(), Status> {
        if self.services.driver.leads() { Ok(()) } else { Err(not_leading()) }
    }

    async fn send_if_large(&mut self) -> Result<(), Status> {
        if self.merge.is_response_large() { self.send().await } else { Ok(()) }
    }

    async fn send(&mut self) -> Result<(), Status> {
        let Some(response) = self.merge.take_response() else { return Ok(()) };
        self.client.send(Ok(response)).await.map_err(|_| Status::cancelled("the client has disconnected"))
    }
}
