//! An ACME authority for the apps with `tls: auto`, and the nodes' answers to its challenges.

use std::collections::{BTreeMap, BTreeSet};

use bellows_core::input::Input;
use bellows_core::model::SealedSecret;
use bellows_core::model::acme::{AcmeAccount, AcmeFailure, AcmeSettings, IssuedCertificate};
use bellows_core::task::{AcmeResult, AcmeStep, HttpChallenge};
use bellows_types::{Millis, NodeId, Timestamp};

use super::DataEvent;
use crate::chaos::event::ControllerIndex;
use crate::chaos::simulation::Simulation;

/// Short enough for renewals within a run.
const LIFETIME: Millis = Millis(90_000);
const MIN_RETRY: Millis = Millis(60_000);
const CHALLENGE_WAIT: Millis = Millis(30_000);

#[derive(Default)]
pub(super) struct SimulatedAuthority {
    /// Only some seeds have routes with `tls: auto`.
    pub(super) is_used: bool,
    /// When the leader has begun the last order of each host that gave no certificate. A restore forgets it, so the key has the incarnation.
    unfinished: BTreeMap<(u64, String), Timestamp>,
    /// By the leader's clock. An order's URL and its token are its index.
    placed: Vec<Timestamp>,
    /// The tokens that each node has received.
    answered: BTreeMap<NodeId, BTreeSet<String>>,
}

#[derive(Clone, Debug)]
pub(crate) struct ChallengeDelivery {
    controller: ControllerIndex,
    life: u64,
    node: NodeId,
    version: u64,
    tokens: Vec<String>,
}

impl SimulatedAuthority {
    pub(super) fn new(seed: u64) -> Self {
        Self { is_used: seed % 4 == 2, ..Self::default() }
    }
}

impl Simulation {
    fn connected_nodes(&self, controller: ControllerIndex) -> Vec<NodeId> {
        let nodes = self.controllers[controller].core.state().into_iter().flat_map(|state| state.nodes());
        nodes.filter(|(_, status)| status.live_session().is_some()).map(|(node, _)| node).collect()
    }

    pub(crate) fn send_challenges(
        &mut self,
        controller: ControllerIndex,
        version: u64,
        challenges: Vec<HttpChallenge>,
    ) {
        let tokens: Vec<String> = challenges.into_iter().map(|challenge| challenge.token).collect();
        let life = self.controllers[controller].life;
        for node in self.connected_nodes(controller) {
            let delivery = ChallengeDelivery { controller, life, node, version, tokens: tokens.clone() };
            let delay = self.data.random.between(1, 2_000);
            self.schedule_data_event(delay, DataEvent::Challenges(delivery));
        }
    }

    pub(super) fn deliver_challenges(&mut self, delivery: ChallengeDelivery) {
        let ChallengeDelivery { controller, life, node, version, tokens } = delivery;
        if self.controllers[controller].life != life || !self.connected_nodes(controller).contains(&node) {
            return;
        }
        self.data.authority.answered.entry(node).or_default().extend(tokens);
        self.run_until_idle(controller, [Input::ChallengesServed { node, version }].into());
    }

    /// Checks a step when the leader starts it.
    pub(super) fn check_acme_step(&mut self, controller: ControllerIndex, step: &AcmeStep) {
        let core = &self.controllers[controller].core;
        match step {
            AcmeStep::Register(_) => {}
            AcmeStep::Place { host, .. } => {
                let begun = core.model().acme.hosts.get(host).map_or(core.now(), |record| record.attempted);
                let earlier = self.data.authority.unfinished.insert((core.model().incarnation, host.clone()), begun);
                let has_waited = earlier.is_none_or(|earlier| begun - earlier >= MIN_RETRY);
                self.invariants
                    .require(has_waited, 48, || format!("{host} is ordered at {begun}, and was at {earlier:?}"));
            }
            AcmeStep::Complete { url, .. } => {
                let authority = &self.data.authority;
                let placed = url.parse().ok().and_then(|index: usize| authority.placed.get(index));
                let has_waited = placed.is_some_and(|placed| core.now() - *placed >= CHALLENGE_WAIT);
                let lacks = |node: &NodeId| authority.answered.get(node).is_none_or(|tokens| !tokens.contains(url));
                let lacking = self.connected_nodes(controller).into_iter().find(lacks);
                self.invariants
                    .require(has_waited || lacking.is_none(), 49, || format!("{lacking:?} lacks challenge {url}"));
            }
        }
    }

    pub(super) fn run_acme_step(
        &mut self,
        controller: ControllerIndex,
        settings: &AcmeSettings,
        step: AcmeStep,
    ) -> AcmeResult {
        let core = &self.controllers[controller].core;
        let (now, directory) = (core.now(), settings.directory().to_owned());
        let sealed = SealedSecret(now.0.to_be_bytes().to_vec());
        match step {
            AcmeStep::Register(_) => AcmeResult::Registered(AcmeAccount { sealed, directory, email: None }),
            AcmeStep::Place { host, .. } => {
                let url = self.data.authority.placed.len().to_string();
                self.data.authority.placed.push(now);
                let challenge = HttpChallenge { host, token: url.clone(), key_authorization: url.clone() };
                AcmeResult::Placed { url, challenge: Some(challenge) }
            }
            AcmeStep::Complete { .. } if self.data.random.permille(400) => {
                AcmeResult::Failed(AcmeFailure::new("the host does not lead to the nodes"))
            }
            AcmeStep::Complete { host, .. } => {
                self.data.authority.unfinished.remove(&(core.model().incarnation, host));
                AcmeResult::Issued(IssuedCertificate { sealed, directory, not_before: now, not_after: now + LIFETIME })
            }
        }
    }
}
