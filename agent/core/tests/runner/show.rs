//! Effects as lines of a snapshot.

use std::fmt::Write;

use bellows_agent_core::{Activity, Effect, Record, ReplicaEndpoint, ReplicaReport};

#[expect(clippy::too_many_lines, reason = "one arm for each case")]
pub fn show_effect(effect: &Effect) -> String {
    match effect {
        Effect::Persist(record) => format!("persist {}", show_record(record)),
        Effect::Subscribe { session, apps, dropped, .. } if dropped.is_empty() => {
            format!("subscribe {session} {}", join(apps))
        }
        Effect::Subscribe { session, apps, dropped, .. } => {
            format!("subscribe {session} {} unsubscribe {}", join(apps), join(dropped))
        }
        Effect::Traffic { session, apps, replicas, .. } => {
            let apps = apps.iter().map(|(app, it)| format!(" {app}: {} held, {} came", it.held, it.arrivals));
            let replicas = replicas.iter().map(|(id, count)| format!(" {id}: {count}"));
            format!("traffic {session}{}", apps.chain(replicas).collect::<Vec<_>>().join(";"))
        }
        Effect::PublishEndpoint(ReplicaEndpoint { id, attempt, ready, parked, standby, ended, .. }) => {
            let words = [(*ready, " ready"), (*parked, " parked"), (*standby, " standby"), (*ended, " ended")];
            let words: String = words.iter().filter(|(is, _)| *is).map(|(_, word)| *word).collect();
            format!("publish {id}.{attempt}{words}")
        }
        Effect::Hello { fence, session, inventory, remembered, allowances, bookings } => {
            let mut text = format!("hello {fence} {session}{}", show_replicas(inventory));
            if !allowances.is_empty() {
                let ids: Vec<_> = allowances.iter().map(|allowance| allowance.id).collect();
                write!(text, "\n      may start {}", join(&ids)).expect("writing to a string succeeds");
            }
            if !bookings.is_empty() {
                write!(text, "\n      has {}", show_bookings(bookings)).expect("writing to a string succeeds");
            }
            if !remembered.is_empty() {
                write!(text, "\n      remembers{}", show_replicas(remembered)).expect("writing to a string succeeds");
            }
            text
        }
        Effect::Report { session, report, .. } => {
            let mut text =
                format!("report {session} acknowledged={}{}", report.acknowledged, show_replicas(&report.replicas));
            if report.usage.is_some() {
                text.push_str(" with usage");
            }
            for rejected in &report.rejected {
                write!(
                    text,
                    "\n        rejected {} {}: {:?}, {}",
                    rejected.sequence, rejected.replica, rejected.cause, rejected.message
                )
                .expect("writing to a string succeeds");
            }
            text
        }
        Effect::CloseSession { session, message } => format!("close {session}: {message}"),
        Effect::Pull { image } => format!("pull {image}"),
        Effect::LimitCpu { replica, attempt, is_borrowed } => {
            format!("limit cpu of {replica}.{attempt}{}", if *is_borrowed { ", at the lowest weight" } else { "" })
        }
        Effect::LowerCpu { replica, attempt } => format!("lower cpu of {replica}.{attempt}"),
        Effect::WarmUp { replica, attempt, request } => format!("warm up {replica}.{attempt} with {}", request.path),
        Effect::SwapOut { replica, attempt, run, mode, rehearsal } => {
            let rehearsal = if rehearsal.is_some() { " with a rehearsal" } else { "" };
            format!("swap out {replica}.{attempt} run {run} {mode:?}{rehearsal}")
        }
        Effect::Wake { replica, attempt } => format!("wake {replica}.{attempt}"),
        Effect::LearnPages { replica, attempt } => format!("learn the pages of {replica}.{attempt}"),
        Effect::Launch { replica, attempt, .. } => format!("launch {replica}.{attempt}"),
        Effect::SetOomScore { replica, attempt, score } => format!("oom score of {replica}.{attempt}: {score}"),
        Effect::WatchPort { replica, attempt, port, .. } => format!("watch {replica}.{attempt} port {port}"),
        Effect::WatchListeners { replica, attempt } => format!("watch all ports of {replica}.{attempt}"),
        Effect::WatchBusyMark { replica, attempt } => format!("watch the busy mark of {replica}.{attempt}"),
        Effect::Check { replica, attempt, probe } => format!("check {replica}.{attempt} {}", probe.name()),
        Effect::Freeze { replica, attempt, frozen, request } => {
            format!("{} {replica}.{attempt} for {request}", if *frozen { "freeze" } else { "thaw" })
        }
        Effect::RejectFreeze { request, message } => format!("reject {request}: {message}"),
        Effect::Thaw { replica, attempt } => format!("thaw {replica}.{attempt} first"),
        Effect::Sample { replica, attempt } => format!("sample {replica}.{attempt}"),
        Effect::Stop { replica, attempt, grace } => format!("stop {replica}.{attempt} grace {grace}"),
        Effect::Kill { replica, attempt } => format!("kill {replica}.{attempt}"),
        Effect::CreateVolumes { replica, volumes } => format!("create {} volumes from {replica}", volumes.len()),
        Effect::HoldFiles { replica, attempt } => format!("hold the files of {replica}.{attempt}"),
        Effect::DeleteFiles { replica } => format!("delete the files of {replica}"),
        Effect::Forget { replica, attempt } => format!("forget {replica}.{attempt}"),
        Effect::DropSpec { digest } => format!("drop spec {digest}"),
        Effect::UnknownContainer { replica, attempt } => format!("unknown container {replica}.{attempt}"),
    }
}

fn show_bookings(bookings: &[bellows_types::capacity::AppBooking]) -> String {
    let apps: Vec<_> = bookings.iter().map(|booking| booking.app).collect();
    format!("bookings for [{}]", join(&apps))
}

fn show_record(record: &Record) -> String {
    let durable = if record.durable() { " (synced)" } else { "" };
    let text = match record {
        Record::Fence(leadership) => format!("fence {}", leadership.fence),
        Record::Boot(boot) => format!("boot {boot}"),
        Record::Spec { digest, .. } => format!("spec {digest}"),
        Record::Ordered { replica, .. } => format!("ordered {replica}"),
        Record::Parked { replica, parked, .. } => format!("parked {replica} {parked}"),
        Record::Standby { replica, stage, .. } => {
            format!("standby {replica} {stage:?}").replace(", is_unready: false", "")
        }
        Record::Stop { replica, kill_uptime: Some(uptime), .. } => {
            format!("signalled {replica}, to be killed after {uptime} of uptime")
        }
        Record::Stop { replica, reason, .. } => format!("stop {replica}: {reason}"),
        Record::Attempt { replica, attempt, crashes, last_exit, quota_limit } => {
            let last = last_exit.map(|exit| format!(", last exit: {exit}")).unwrap_or_default();
            let limit = quota_limit.map(|limit| format!(", limited to {limit}")).unwrap_or_default();
            format!("attempt {replica}.{attempt} after {crashes} crashes{last}{limit}")
        }
        Record::Ended { replica, ended, .. } => format!("ended {replica}: {}, {}", ended.exit, ended.reason),
        Record::Bookings(bookings) => show_bookings(bookings),
        Record::TenantLimits(table) => format!("limits of [{}]", join(&Vec::from_iter(table.0.keys()))),
        Record::Forgotten { replica } => format!("forgotten {replica}"),
    };
    text + durable
}

fn show_replicas(replicas: &[ReplicaReport]) -> String {
    replicas.iter().map(|replica| format!("\n        {}", show_replica(replica))).collect()
}

fn show_replica(r: &ReplicaReport) -> String {
    let mut text = format!("{}.{} {:?}", r.id, r.attempt, r.lifecycle);
    if r.ready {
        text.push_str(" ready");
    }
    if let Some(state) = &r.docker {
        write!(text, " {:?} {:?}", state.ports, state.health).expect("writing to a string succeeds");
    }
    if r.parked {
        text.push_str(" parked");
    }
    if r.stops_for_room {
        text.push_str(" for room");
    }
    if !r.address.is_empty() {
        match r.activity {
            Activity::Busy { requests } => write!(text, " busy({requests})"),
            Activity::Idle { duration } => write!(text, " idle {duration}"),
        }
        .expect("writing to a string succeeds");
        write!(text, " running for {} using {} {}", r.uptime, r.used.cpu, r.used.memory)
            .expect("writing to a string succeeds");
    }
    if let Some(standby) = &r.standby {
        let wake = standby.wake_time.map(|time| format!(", woke in {time}")).unwrap_or_default();
        let problem = standby.problem.as_ref().map(|problem| format!(", {problem}")).unwrap_or_default();
        let lacks = Some(standby.shortage.memory).filter(|lack| lack.0 > 0).map(|lack| format!(", lacks {lack}"));
        let lacks = lacks.unwrap_or_default();
        let start = standby.start_memory.filter(|start| start.0 > 0).map(|start| format!(", started with {start}"));
        let start = start.unwrap_or_default();
        let next = standby.replacement_memory.map(|next| format!(", the next needs {next}")).unwrap_or_default();
        let unready = if standby.is_woken_unready { ", woken unready" } else { "" };
        write!(
            text,
            " <{:?}, reserves {}{lacks}{start}{next}{wake}{unready}{problem}>",
            standby.state, standby.reserved.memory
        )
        .expect("writing to a string succeeds");
    }
    if r.busy_mark {
        text.push_str(" with busy mark");
    }
    if !r.failing_check.is_empty() {
        write!(text, " ({})", r.failing_check).expect("writing to a string succeeds");
    }
    if !r.quota_kill.is_empty() {
        write!(text, " ({})", r.quota_kill).expect("writing to a string succeeds");
    }
    if let Some(ended) = &r.termination {
        write!(text, " [{}: {}]", ended.exit, ended.reason).expect("writing to a string succeeds");
    }
    text
}

fn join<T: std::fmt::Display>(items: &[T]) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
