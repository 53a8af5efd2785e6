//! Reactions to what happened: committed changes, agent sessions and their reports, silence.

mod assignments;
pub mod changes;
pub mod inventory;
pub mod liveness;
pub mod memory;
pub mod node_ports;
mod outcomes;
pub mod replica_report;
pub mod revocations;
pub mod sessions;
mod shutdown;
mod standby;
pub mod terminated;
pub mod traffic;
pub mod volumes;

use crate::context::LeaderContext;
use crate::state::cluster::Timer;

/// Handles every timer that is due.
pub fn run_timers(ctx: &mut LeaderContext<'_>) {
    while let Some((at, timer)) = ctx.state.timers.first().copied() {
        if at > ctx.now {
            return;
        }
        ctx.state.timers.pop_first();
        match timer {
            Timer::Node(node) => liveness::check(ctx, node),
            Timer::App(app) => {
                liveness::give_up_presumed(ctx, app);
                ctx.state.to_plan.insert(app);
            }
        }
    }
}
