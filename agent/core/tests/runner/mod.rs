//! Runs the scripts of the golden tests. A line is `MILLISECONDS INPUT ...`; `#` begins a comment; `adopt` restarts the agent.

mod parse;
mod show;

use std::fmt::Write;

use bellows_agent_core::input::{LaunchFailure, ScratchProblem, StartHeadroom, SwapOutResult};
use bellows_agent_core::{
    AgentCore, AgentCoreConfig, Bytes, CheckOutcome, Effect, Input, NodeUsage, Record, ReplicaId, Timestamp,
};
use parse::{allowances, demand, exit, fence, found_attempt, image, orders, probe, resources, sample, session};
use show::show_effect;

struct Runner {
    core: AgentCore,
    config: AgentCoreConfig,
    now: Timestamp,
    journal: Vec<Record>,
    /// Only in scripts about tenants, so that the other snapshots stay short.
    shows_oom_scores: bool,
    out: String,
}

/// Runs a script. Returns it with the effects under each line. The node has memory for two replicas of `large`, or ten of the others.
/// In a script with the input `tenants`, it has 1,000 MiB.
pub fn run(script: &str) -> String {
    let shows_oom_scores = script.contains(" tenants s");
    let usual = if script.contains(":large") { 250 << 20 } else { 1_000 };
    let memory = if shows_oom_scores { 1_000 << 20 } else { usual };
    let config =
        AgentCoreConfig { capacity: Some(resources(1_000, memory)), max_remembered: 2, ..AgentCoreConfig::default() };
    let core = AgentCore::new(config.clone());
    let mut runner =
        Runner { core, config, now: Timestamp(0), journal: Vec::new(), shows_oom_scores, out: String::new() };
    for line in script.lines() {
        writeln!(runner.out, "{line}").expect("writing to a string succeeds");
        if !line.starts_with('#') && !line.is_empty() {
            runner.run_line(line);
        }
    }
    runner.out
}

impl Runner {
    fn run_line(&mut self, line: &str) {
        let (at, rest) = line.split_once(' ').expect("a line is `MS VERB ...`");
        self.now = Timestamp(at.parse().expect("a line begins with milliseconds"));
        let words: Vec<&str> = rest.split(' ').collect();
        let input = self.parse_input(&words);
        for effect in self.core.step(self.now, input) {
            if let Effect::Persist(record) = &effect {
                self.journal.push(record.clone());
            }
            let score = match effect {
                Effect::SetOomScore { .. } if !self.shows_oom_scores => continue,
                Effect::Launch { oom_score, .. } if self.shows_oom_scores => format!(" with oom score {oom_score}"),
                _ => String::new(),
            };
            writeln!(self.out, "    {}{score}", show_effect(&effect)).expect("writing to a string succeeds");
        }
    }

    #[expect(clippy::too_many_lines, reason = "one arm for each case")]
    fn parse_input(&mut self, words: &[&str]) -> Input {
        let replica = |at: usize| words[at].parse::<ReplicaId>().expect("a replica id");
        let number = |at: usize| words[at].parse::<u32>().expect("a number");
        match words[0] {
            "adopt" => self.adopt(&words[1..]),
            "tick" => Input::Tick,
            "greeting" => Input::Greeting { leadership: fence(words[1]).into(), session: session(words[2]) },
            "disconnected" => Input::Disconnected { session: session(words[1]) },
            "orders" => orders(words),
            "acknowledged" => Input::Acknowledged { session: session(words[1]), ended: vec![replica(2)] },
            "image" => image(words),
            "launched" => Input::Launched { replica: replica(1), attempt: number(2), address: "10.0.0.7".to_owned() },
            "launch-failed" => {
                let message = words[4..].join(" ");
                let failure = match words[3] {
                    "permanent" => LaunchFailure::Permanent(message),
                    _ => LaunchFailure::Transient(message),
                };
                Input::LaunchFailed { replica: replica(1), attempt: number(2), failure }
            }
            "exited" => Input::Exited { replica: replica(1), attempt: number(2), exit: exit(words[3]) },
            "layer-full" => {
                Input::FailedWithFullScratch { replica: replica(1), attempt: number(2), problem: ScratchProblem::Full }
            }
            "listening" => Input::Listening { replica: replica(1), attempt: number(2), listening: words[3] == "yes" },
            "listeners" => Input::ListenersChanged {
                replica: replica(1),
                attempt: number(2),
                listeners: parse::listeners(&words[3..]),
            },
            "checked" => Input::Checked {
                replica: replica(1),
                attempt: number(2),
                probe: probe(words[3]),
                outcome: match words[4] {
                    "ok" => CheckOutcome::Passed,
                    "not-run" => CheckOutcome::NotRun,
                    _ => CheckOutcome::Failed(words[4..].join(" ")),
                },
            },
            "answered" => Input::Answered { replica: replica(1), attempt: number(2) },
            "command-started" => Input::CommandStarted { replica: replica(1), attempt: number(2) },
            "command-ended" => Input::CommandEnded { replica: replica(1), attempt: number(2) },
            "warmed-up" => Input::WarmedUp {
                replica: replica(1),
                attempt: number(2),
                failure: words.get(3).map(|_| words[3..].join(" ")),
            },
            "swapped-out" => {
                // What is left, and optionally the awake size, in MiB. Other words are an error.
                let size = |word: &&str| word.parse().ok().map(|mebibytes: u64| Bytes(mebibytes << 20));
                let awake_memory = words.get(5).and_then(size).unwrap_or_default();
                let outcome = size(&words[4]).map(|memory| SwapOutResult { memory, awake_memory });
                let outcome = outcome.ok_or_else(|| words[4..].join(" "));
                Input::SwappedOut { replica: replica(1), attempt: number(2), run: number(3).into(), outcome }
            }
            "worker" => Input::WorkerSampled {
                replica: replica(1),
                attempt: number(2),
                sample: parse::worker_sample(&words[3..]),
            },
            "mark-released" => Input::BusyMarkReleased { replica: replica(1), attempt: number(2) },
            "signal-sent" => Input::StopSignalSent { replica: replica(1), attempt: number(2) },
            "requests" => Input::Requests { replica: replica(1), requests: number(2) },
            "demand" => demand(words),
            "tenants" => parse::tenants(words),
            "allowances" => allowances(words),
            "sampled" => Input::Sampled { samples: vec![sample(replica(1), number(2), &words[3..])] },
            "volume" => Input::VolumeFrozen { replica: replica(1), frozen: words[2] == "frozen" },
            "freeze" | "thaw" => Input::Freeze {
                replica: replica(1),
                frozen: words[0] == "freeze",
                force: words.get(2) == Some(&"force"),
                request: 7,
            },
            "headroom" => {
                let limited_by = "too few file descriptors".to_owned();
                Input::Headroom(StartHeadroom {
                    resource: bellows_types::report::KernelResource::FileDescriptors,
                    replicas: number(1),
                    limited_by,
                })
            }
            "heartbeat" => {
                let used_mib = if words.len() > 1 { number(1) } else { 0 };
                Input::Heartbeat {
                    load: NodeUsage { used: resources(0, u64::from(used_mib) << 20), ..NodeUsage::default() },
                }
            }
            other => panic!("unknown input: {other}"),
        }
    }

    /// Restarts the core: `boot=NAME` after another boot of the server, `compacted` with a compacted journal, and the attempts found running.
    fn adopt(&mut self, words: &[&str]) -> Input {
        let (mut boot, mut found) = ("boot-1".to_owned(), Vec::new());
        for word in words {
            match word.strip_prefix("boot=") {
                Some(name) => boot = name.to_owned(),
                None if *word == "compacted" => self.journal = self.core.records(),
                None => found.push(found_attempt(word)),
            }
        }
        self.core = AgentCore::new(self.config.clone());
        Input::Adopted { records: self.journal.clone(), found, held: Vec::new(), last_contact: self.now, boot }
    }
}
