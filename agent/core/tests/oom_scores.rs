//! Compares the scores by the kernel's formula, for any reservations that fit the node and any use.

use bellows_agent_core::input::{MemoryTerms, ReplicaSample, UsageCounters};
use bellows_agent_core::*;
use proptest::prelude::*;

const NODE_MIB: u64 = 1_000;
const FENCE: Fence = Fence { incarnation: 1, term: 1 };
const SESSION: SessionId = SessionId(1);

#[derive(Clone, Copy, Debug)]
struct Size {
    reserved: u64,
    is_guaranteed: bool,
    used: u64,
}

fn size() -> impl Strategy<Value = Size> {
    (prop_oneof![5..60_u64, 5..950_u64], any::<bool>(), 1..200_u64).prop_map(|(reserved, is_guaranteed, percent)| {
        let used = reserved * if is_guaranteed { percent.min(100) } else { percent } / 100;
        Size { reserved, is_guaranteed, used }
    })
}

fn id(index: usize) -> ReplicaId {
    ReplicaId { fence: FENCE, counter: index as u64 + 1 }
}

fn start(core: &mut AgentCore, index: usize, size: Size) {
    let limit = (!size.is_guaranteed).then_some(Bytes(u64::MAX));
    let resources = Resources { cpu: CpuMilli(0), memory: Bytes(size.reserved << 20) };
    let spec =
        RunSpec { resources, memory: Box::new(MemoryTerms { limit, ..MemoryTerms::default() }), ..RunSpec::default() };
    let (replica, digest) = (id(index), SpecDigest([index as u8; 32]));
    let action = OrderAction::Start {
        app: AppId(1),
        revision: RevisionNumber(1),
        digest,
        predecessor: None,
        measured_memory: Default::default(),
        is_untried: false,
    };
    let order = Order { sequence: OrderSequence(replica.counter), replica, action, reason: Reason::default() };
    let inputs = [
        Input::Orders { fence: FENCE, session: SESSION, specs: vec![(digest, spec)], orders: vec![order] },
        Input::ImageReady { image: String::new() },
        Input::Launched { replica, attempt: 1, address: String::new() },
    ];
    core.steps(Timestamp(0), inputs);
}

fn running(sizes: &[Size]) -> AgentCore {
    let capacity = Some(Resources { cpu: CpuMilli(1), memory: Bytes(NODE_MIB << 20) });
    let mut core = AgentCore::new(AgentCoreConfig { capacity, ..AgentCoreConfig::default() });
    let adopted = Input::Adopted {
        records: vec![],
        found: vec![],
        held: vec![],
        last_contact: Timestamp(0),
        boot: String::new(),
    };
    core.steps(Timestamp(0), [adopted, Input::Greeting { leadership: FENCE.into(), session: SESSION }]);
    sizes.iter().enumerate().for_each(|(index, size)| start(&mut core, index, *size));
    core
}

fn measure(core: &mut AgentCore, sizes: &[Size]) {
    let sample = |(index, size): (usize, &Size)| {
        let counters = Some(UsageCounters { memory: Bytes(size.used << 20), ..UsageCounters::default() });
        ReplicaSample { replica: id(index), attempt: 1, counters }
    };
    let samples = sizes.iter().enumerate().map(sample).collect();
    core.steps(Timestamp(1), [Input::Sampled { samples }, Input::Heartbeat { load: NodeUsage::default() }]);
}

/// Returns whether the smallest process of each victim is killed before a protected replica that uses its whole reservation.
fn is_protected(core: &AgentCore, sizes: &[Size], protected: fn(&Size) -> bool, victim: fn(&Size) -> bool) -> bool {
    let scores = || sizes.iter().enumerate().map(|(index, size)| (size, core.oom_score(id(index)).expect("it runs")));
    let highest = scores().filter(|(size, _)| protected(size)).map(|(size, score)| score + size.reserved as i16).max();
    scores().filter(|(size, _)| victim(size)).all(|(_, score)| Some(score) > highest && score < 1_000)
}

proptest! {
    #[test]
    fn no_replica_within_its_reservation_outscores_one_above(mut sizes in prop::collection::vec(size(), 2..12)) {
        let mut free = NODE_MIB;
        sizes.retain(|size| free.checked_sub(size.reserved).inspect(|rest| free = *rest).is_some());
        let mut core = running(&sizes);
        let guaranteed_are_safe = |core: &_| is_protected(core, &sizes, |one| one.is_guaranteed, |one| !one.is_guaranteed);
        prop_assert!(guaranteed_are_safe(&core), "before any measurement");
        measure(&mut core, &sizes);
        prop_assert!(guaranteed_are_safe(&core));
        prop_assert!(is_protected(&core, &sizes, |one| one.used <= one.reserved, |one| one.used > one.reserved));
    }
}
