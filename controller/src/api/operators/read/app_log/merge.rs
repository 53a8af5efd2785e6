//! Merges the lines of several nodes by time, and tracks how far each node's log has reached the client.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bellows_proto::node::LogLines;
use bellows_proto::operator::{AppLogCursor, AppLogResponse};
use bellows_proto::types::LogLine;
use bellows_types::NodeId;
use bellows_types::wire::truncated;
use prost::Message;

use super::node_reader::NodeEvent;

const RESPONSE_BYTES: usize = 64 << 10;

pub(super) struct LogMerge {
    nodes: BTreeMap<NodeId, NodeLines>,
    /// The time of the first line of each node that has one.
    first_lines: BTreeSet<(u64, NodeId)>,
    /// Nodes without a line that have yet to send earlier lines.
    awaited: BTreeSet<NodeId>,
    tail_lines: u64,
    cursor: AppLogCursor,
    has_sent_cursor: bool,
    response: AppLogResponse,
    response_bytes: usize,
}

#[derive(Default)]
struct NodeLines {
    name: String,
    lines: VecDeque<LogLine>,
    /// The position after everything that the node has searched.
    searched: Option<u64>,
    /// It has sent all lines from before the call, or cannot.
    is_caught_up: bool,
}

impl LogMerge {
    pub(super) fn new(began_unix_ms: u64) -> Self {
        Self {
            nodes: BTreeMap::new(),
            first_lines: BTreeSet::new(),
            awaited: BTreeSet::new(),
            tail_lines: 0,
            cursor: AppLogCursor { began_unix_ms, positions: BTreeMap::new() },
            has_sent_cursor: false,
            response: AppLogResponse::default(),
            response_bytes: 0,
        }
    }

    pub(super) fn add_node(&mut self, node: NodeId, name: String) {
        self.nodes.entry(node).or_default().name = name;
        self.update(node);
    }

    pub(super) fn add_notice(&mut self, notice: String) {
        self.response.notices.push(notice);
    }

    /// Returns a node whose next line may be earlier than those of all others.
    pub(super) fn awaited_node(&self) -> Option<NodeId> {
        self.awaited.first().copied()
    }

    /// Returns how many lines the nodes have chosen as their last ones.
    pub(super) fn tail_lines(&self) -> u64 {
        self.tail_lines
    }

    pub(super) fn receive(&mut self, node: NodeId, event: NodeEvent) {
        let Some(state) = self.nodes.get_mut(&node) else { return };
        let name = &state.name;
        match event {
            NodeEvent::Lines(LogLines { lines, position, caught_up, tail_lines, has_gap }) => {
                if has_gap {
                    self.response.notices.push(format!("lines on node {name} were deleted before they were read"));
                }
                self.tail_lines += u64::from(tail_lines);
                state.lines.extend(lines);
                state.searched = position.or(state.searched);
                state.is_caught_up |= caught_up;
            }
            NodeEvent::Unreadable(cause) => {
                self.response.notices.push(format!("the lines on node {name} are missing: {}", truncated(cause)));
                self.response.incomplete = true;
                state.is_caught_up = true;
            }
            NodeEvent::Ended => state.is_caught_up = true,
        }
        self.update(node);
    }

    /// Moves the earliest line into the response, or skips it. Returns false if there is none.
    pub(super) fn take_line(&mut self, is_wanted: bool) -> bool {
        let Some((_, node)) = self.first_lines.pop_first() else { return false };
        let Some(state) = self.nodes.get_mut(&node) else { return false };
        let Some(mut line) = state.lines.pop_front() else { return false };
        self.cursor.positions.insert(node.0, line.position);
        if is_wanted {
            line.node.clone_from(&state.name);
            self.response_bytes += line.encoded_len();
            self.response.lines.push(line);
        }
        self.update(node);
        true
    }

    fn update(&mut self, node: NodeId) {
        let Some(state) = self.nodes.get(&node) else { return };
        match state.lines.front() {
            Some(line) => drop(self.first_lines.insert((line.at_unix_ms, node))),
            None => self.cursor.positions.extend(state.searched.map(|position| (node.0, position))),
        }
        match state.lines.is_empty() && !state.is_caught_up {
            true => self.awaited.insert(node),
            false => self.awaited.remove(&node),
        };
    }

    pub(super) fn is_response_large(&self) -> bool {
        self.response_bytes >= RESPONSE_BYTES
    }

    /// Returns `None` if there is nothing to tell. The first response is sent also without lines, so that the client has a cursor.
    pub(super) fn take_response(&mut self) -> Option<AppLogResponse> {
        if self.response == AppLogResponse::default() && self.has_sent_cursor {
            return None;
        }
        self.has_sent_cursor = true;
        self.response_bytes = 0;
        let cursor = AppLogCursor { positions: std::mem::take(&mut self.cursor.positions), ..self.cursor };
        Some(AppLogResponse { cursor: Some(cursor), ..std::mem::take(&mut self.response) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The position of each line is ten times its time.
    fn lines(times: &[u64], position: u64, caught_up: bool) -> NodeEvent {
        let line = |at: &u64| LogLine { at_unix_ms: *at, position: at * 10, ..LogLine::default() };
        let lines = times.iter().map(line).collect();
        NodeEvent::Lines(LogLines { lines, position: Some(position), caught_up, ..LogLines::default() })
    }

    fn merged(merge: &mut LogMerge) -> (Vec<String>, Vec<(u32, u64)>) {
        while merge.awaited_node().is_none() && merge.take_line(true) {}
        let response = merge.take_response().unwrap_or_default();
        let lines = response.lines.iter().map(|line| format!("{}{}", line.node, line.at_unix_ms));
        (lines.chain(response.notices).collect(), response.cursor.unwrap_or_default().positions.into_iter().collect())
    }

    #[test]
    fn a_line_waits_for_the_other_nodes_and_the_cursor_covers_only_sent_lines() {
        let (mut merge, a, b) = (LogMerge::new(0), NodeId(1), NodeId(2));
        [(a, "a"), (b, "b")].into_iter().for_each(|(node, name)| merge.add_node(node, name.to_owned()));
        merge.receive(a, lines(&[], 5, false));
        merge.receive(a, lines(&[1, 4, 6], 65, true));
        assert_eq!(merge.awaited_node(), Some(b));
        merge.receive(b, lines(&[2, 3], 35, false));
        assert_eq!(merged(&mut merge), (["a1", "b2", "b3"].map(String::from).into(), vec![(1, 10), (2, 35)]));
        merge.receive(b, NodeEvent::Unreadable("it is silent".to_owned()));
        let rest = ["a4", "a6", "the lines on node b are missing: it is silent"];
        assert_eq!(merged(&mut merge), (rest.map(String::from).into(), vec![(1, 65), (2, 35)]));
        assert_eq!(merge.take_response(), None);
    }
}
