//! The whole calculation of an elastic app's count: its inputs with their age, each policy, the bounds, and when it may fall.

use super::View;
use crate::autoscale::idle_grace;
use crate::ids::AppId;
use crate::routing::hold_time;
use crate::state::app::AppStatus;
use crate::state::scaling::ScalingState;
use crate::state::schedule::BoundsSource;
use bellows_types::app::{Autoscaling, ScalingPolicy};
use bellows_types::reason::count;

const OVERLOADED: &str =
    "requests wait, or replicas are too busy for their readiness check: the count does not fall meanwhile";

impl View<'_> {
    pub(super) fn explain_scaling(&self, id: AppId, bounds: &Autoscaling, facts: &mut Vec<String>) {
        let Some(status) = self.app_status(id) else {
            return;
        };
        let Some(scaling) = &status.scaling else {
            return;
        };
        if bounds.policies.iter().any(ScalingPolicy::counts_requests) {
            facts.extend(self.request_facts(status));
        }
        facts.extend(scaling.reading.policies.iter().map(|policy| format!("demand: {}", policy.text)));
        facts.extend(growth_fact(scaling));
        facts.extend(self.start_fact(id, status));
        facts.push(bounds_fact(scaling, bounds));
        facts.extend(overdue_fact(scaling));
        facts.extend(self.rate_fact(scaling, bounds));
        facts.extend(unreadable_fact(scaling, status.counts.starting));
        facts.extend(scaling.reading.overloaded.then(|| OVERLOADED.to_owned()));
        facts.extend(filled_fact(scaling, bounds));
        facts.extend(bounds.auto_idle_grace.then(|| automatic_grace_fact(scaling)));
        facts.push(self.history_fact(scaling, bounds));
    }

    fn start_fact(&self, id: AppId, status: &AppStatus) -> Option<String> {
        let (took, spec) = (status.start_time?, &self.model().apps.get(&id)?.current.spec);
        let held = hold_time(spec.traffic.hold, status, &self.core.config().limits);
        let holding =
            if spec.ports().is_empty() { String::new() } else { format!("; requests are queued for up to {held}") };
        Some(format!("start: a replica is ready after {took}{holding}"))
    }

    fn request_facts(&self, status: &AppStatus) -> Vec<String> {
        let (now, requests) = (self.now(), &status.requests);
        let held: Vec<String> = requests
            .ingresses
            .iter()
            .filter(|(_, ingress)| ingress.held > 0 || !ingress.current)
            .map(|(node, ingress)| {
                let silent = if ingress.current { "" } else { ", not connected since" };
                format!("{} at {} ({} ago{silent})", ingress.held, self.node_name(*node), now - ingress.at)
            })
            .collect();
        let held = if held.is_empty() { "0".to_owned() } else { held.join(", ") };
        let age = requests.oldest_report().map_or_else(String::new, |at| format!("; oldest report: {} ago", now - at));
        let ingresses = count(requests.ingresses.len() as u64, "ingress", "ingresses");
        let (replicas, in_flight) =
            (count(status.counts.alive() - status.counts.standby, "replica", "replicas"), status.counts.in_flight);
        vec![
            format!("requests: {in_flight} in flight in {replicas}"),
            format!("requests queued: {held}; {ingresses} reporting{age}"),
        ]
    }

    fn rate_fact(&self, scaling: &ScalingState, bounds: &Autoscaling) -> Option<String> {
        let required = scaling.reading.required_within(bounds);
        let rate = bounds.up.filter(|_| required > scaling.wanted)?;
        let next = scaling.up.next(bounds.up).filter(|at| *at > self.now())?;
        Some(format!(
            "policy.up: at most {} within {}; on the way to {required}, the next step in {}",
            count(rate.replicas, "replica", "replicas"),
            rate.per,
            next - self.now()
        ))
    }

    fn history_fact(&self, scaling: &ScalingState, bounds: &Autoscaling) -> String {
        let (now, limits) = (self.now(), &self.core.config().limits);
        let (grace, wanted) = (scaling.idle_grace, scaling.wanted);
        let largest = scaling.largest_required(now, grace);
        let full = scaling.history.is_full(now, grace.max(limits.min_observation));
        let state = if full { "" } else { " (not observed that long yet: the count cannot fall)" };
        let begin = format!("idle grace: at most {largest} required within {grace}{state}");
        if wanted <= bounds.min {
            return format!("{begin}; it cannot fall below policy.min ({})", bounds.min);
        }
        let (for_all, for_steady) = scaling.kept_for(grace);
        let by_history = scaling.history.below_at(wanted, for_all);
        let by_bursts = for_steady.and_then(|kept| scaling.bursts.below_at(wanted, kept));
        let inherited =
            scaling.inherited.filter(|(count, _)| *count >= wanted).map(|(_, since)| since + idle_grace::LONGEST);
        let observed = scaling.history.full_at(grace.max(limits.min_observation));
        let limited = scaling.down.next(bounds.down).filter(|_| scaling.down.clone().allowed(now, bounds.down) == 0);
        let at = [by_history, by_bursts, inherited, observed, limited].into_iter().flatten().max().unwrap_or(now);
        match scaling.reading.required_within(bounds) >= wanted {
            true => format!("{begin}; it may fall {grace} after fewer than {wanted} are required"),
            false if scaling.lacks_metric() => format!("{begin}; it may fall {grace} after each metric has a value"),
            false if at > now => format!("{begin}; it may fall in {} if no more are required until then", at - now),
            false => format!("{begin}; it falls when that is below {wanted}"),
        }
    }
}

/// Describes a test of the throughput that is under way. `View::futile_growth` describes a failed one.
fn growth_fact(scaling: &ScalingState) -> Option<String> {
    let most = scaling.growth.most().filter(|_| scaling.growth.taken_back_to().is_none())?;
    Some(format!(
        "growth: requests have become slower at the same rate of arrivals; at most {} until more raise the throughput",
        count(most, "replica", "replicas")
    ))
}

fn automatic_grace_fact(scaling: &ScalingState) -> String {
    let for_start =
        format!("idle_grace: auto is {} for a start time of {}", scaling.idle_grace, scaling.reading.start_time);
    let gaps = scaling.gaps.longest().map(|gap| format!(", which came up to {gap} apart,")).unwrap_or_default();
    match idle_grace::for_bursts(&scaling.reading, &scaling.gaps) {
        Some(kept) => format!("{for_start}; the replicas of bursts{gaps} are kept for {kept}"),
        None => for_start,
    }
}

fn bounds_fact(scaling: &ScalingState, bounds: &Autoscaling) -> String {
    let required = scaling.reading.required(bounds.spare);
    let largest = required - bounds.spare.min(required);
    let is_lowered = scaling.bounds.without_quota.is_some_and(|(_, max)| bounds.max < max);
    let limited = match required {
        _ if is_lowered => format!("its tenant's quota allows only {}", bounds.max),
        _ if scaling.bounds.source != BoundsSource::Policy => {
            format!("between {} and {} for now, instead of the policy's bounds", bounds.min, bounds.max)
        }
        over if over > bounds.max => format!("limited by policy.max ({})", bounds.max),
        under if under < bounds.min => format!("raised to policy.min ({})", bounds.min),
        _ => format!("between {} and {}", bounds.min, bounds.max),
    };
    format!("required: {largest} for the load + {} spare = {required}; {limited}", bounds.spare)
}

fn overdue_fact(scaling: &ScalingState) -> Option<String> {
    let starts = count(Some(scaling.reading.overdue_starts).filter(|starts| *starts > 0)?, "replica", "replicas");
    Some(format!("{starts} from the standby not ready in time: as many more are required, up to policy.max"))
}

fn filled_fact(scaling: &ScalingState, bounds: &Autoscaling) -> Option<String> {
    let kept = scaling.reading.filled.min(scaling.wanted);
    (kept > scaling.reading.required(bounds.spare).max(bounds.min))
        .then(|| format!("the open requests fill {kept} replicas: the count does not fall below that meanwhile"))
}

fn unreadable_fact(scaling: &ScalingState, starting: u32) -> Option<String> {
    let unreadable = scaling.reading.unreadable;
    if scaling.reading.incomplete {
        return Some("an ingress is about to send its counts: the count does not fall before that".to_owned());
    }
    if unreadable > 0 && unreadable == starting {
        let replicas = count(starting, "replica is", "replicas are");
        return Some(format!("{replicas} not ready yet: the count does not fall while a replica starts"));
    }
    let sources = count(unreadable, "replica or ingress", "replicas and ingresses");
    (unreadable > 0).then(|| format!("{sources} cannot be read at the moment: the count does not fall meanwhile"))
}
