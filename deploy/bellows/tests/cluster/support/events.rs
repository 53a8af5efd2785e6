//! Waits for changes of a cluster by following its events.

use std::io::{BufRead, BufReader};
use std::process::Child;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::cli::Cli;

/// `bellows events -f` from the first event.
#[derive(Debug)]
pub struct Events {
    child: Child,
    lines: Receiver<Value>,
    /// All events so far.
    pub received: Vec<Value>,
}

impl Events {
    pub fn follow(cli: &Cli) -> Self {
        let mut child = cli.command(&["events", "-f"]).spawn().expect("the executable was built");
        let out = BufReader::new(child.stdout.take().expect("stdout is piped"));
        let (tell, lines) = sync_channel(1024);
        std::thread::spawn(move || {
            let events = out.lines().map_while(Result::ok).filter_map(|line| serde_json::from_str(&line).ok());
            // Ends when the receiver is dropped.
            events.map_while(|event| tell.send(event).ok()).for_each(drop);
        });
        Self { child, lines, received: Vec::new() }
    }

    /// Calls `ask` after every event, and once a second for changes without events, until it returns a value.
    pub fn until<T>(&mut self, what: &str, within: Duration, mut ask: impl FnMut(&[Value]) -> Option<T>) -> T {
        let end = Instant::now() + within;
        loop {
            if let Some(answer) = ask(&self.received) {
                return answer;
            }
            let left = end.saturating_duration_since(Instant::now());
            assert!(
                !left.is_zero(),
                "timed out after {within:?} waiting for {what}; the last events: {:#?}",
                last(&self.received)
            );
            match self.lines.recv_timeout(left.min(Duration::from_secs(1))) {
                Ok(event) => self.received.push(event),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => {
                    panic!("the events ended while waiting for {what}: {:#?}", last(&self.received))
                }
            }
            self.received.extend(self.lines.try_iter());
        }
    }
}

fn last(events: &[Value]) -> &[Value] {
    &events[events.len().saturating_sub(12)..]
}

impl Drop for Events {
    fn drop(&mut self) {
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}
