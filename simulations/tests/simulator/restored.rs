//! Controllers that start from an older copy of their state must not use the ids of replicas again.

use bellows_sim::chaos::{self, ChaosOptions, RestoreEvidence};

#[test]
fn repeated_restores_use_no_replica_id_twice() {
    for evidence in [RestoreEvidence::Directory, RestoreEvidence::Agents] {
        for seed in 0..20 {
            let options = ChaosOptions { nodes: 5, restore: Some(evidence), ..ChaosOptions::default() };
            let report = chaos::run_seed(seed, &options);
            assert!(report.failure.is_none(), "{evidence:?}: {:?}", report.failure);
        }
    }
}
