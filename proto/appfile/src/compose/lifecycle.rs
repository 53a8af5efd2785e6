//! Health checks, dependencies, restarts, and which services are jobs.

use std::collections::BTreeMap;

use bellows_types::app::RestartPolicy;

use super::draft::{AppDraft, is_job};
use super::findings::Consequence;
use super::resources::positive;
use super::tree::{ComposeResult, Tree};
use super::values::{boolean, duration_ms, integer, is_set, one_of};
use crate::jobs::ONLY_FOR_SERVICES;
use crate::print;

pub const COMPLETED: &str = "service_completed_successfully";
/// Docker retries without end, but `apply --wait` must get a result.
const RETRIES_ON_FAILURE: u32 = 10;

/// Docker never restarts an unhealthy container, so the check decides only about readiness.
pub fn add_health_check(draft: &mut AppDraft<'_>) -> ComposeResult {
    let Some(check) = draft.service.get("healthcheck") else { return Ok(()) };
    if is_set(check, "disable")? {
        return Ok(());
    }
    let Some(test) = check.get("test") else { return Ok(()) };
    let words = test.items().iter().map(Tree::text).collect::<ComposeResult<Vec<_>>>()?;
    let command = match (test.scalar(), &words[..]) {
        (Some(_), script) | (None, ["CMD-SHELL", script @ ..]) if !script.is_empty() => {
            [&["/bin/sh", "-c"], script].concat()
        }
        (_, ["CMD", command @ ..]) => command.to_vec(),
        (_, ["NONE", ..]) => return Ok(()),
        _ => return test.refuse("expected [CMD, PROGRAM, ...], [CMD-SHELL, SCRIPT] or [NONE]"),
    };
    draft.app.set("health.readiness.exec", test.holding(command));
    for (key, field) in
        [("healthcheck.interval", "health.readiness.period"), ("healthcheck.timeout", "health.readiness.timeout")]
    {
        draft.convert(key, field, duration);
        draft.app.set_default(field, "30s");
    }
    draft.convert("healthcheck.retries", "health.readiness.failure_threshold", positive);
    Ok(())
}

/// Zero means the default.
pub fn duration(value: &Tree) -> ComposeResult<Option<String>> {
    Ok(Some(duration_ms(value)?).filter(|ms| *ms > 0).map(print::duration))
}

pub fn add_dependencies(draft: &mut AppDraft<'_>) -> ComposeResult {
    for (name, dependency) in draft.service.fields_at("depends_on") {
        dependency.check_keys("condition required restart")?;
        dependency.read("condition", |value| one_of(value, &["service_started", "service_healthy", COMPLETED]))?;
        if is_set(dependency, "restart")? {
            draft.findings.without_effect(dependency, "restart", "an app keeps its address during a rollout");
        }
        if dependency.read("required", boolean)? != Some(false) {
            depend_on(draft, name, dependency)?;
        } else if draft.project.is_active(name) {
            draft.findings.note(dependency, "is not waited for, because it is not required");
        }
    }
    for key in ["links", "volumes_from"] {
        draft.each(key, |draft, item| match item.text()?.split(':').next().unwrap_or_default() {
            "container" => item.refuse("only services of the project can be named; use an external volume"),
            name => depend_on(draft, name, item),
        });
    }
    Ok(())
}

fn depend_on(draft: &mut AppDraft<'_>, name: &str, place: &Tree) -> ComposeResult {
    let other = draft.project.declared("services", name, place)?;
    if !draft.project.is_active(name) {
        return place
            .refuse(format!("the profile of {name} is not selected; pass --profile, or add `required: false`"));
    }
    let is_off = ["scale", "deploy.replicas", "x-bellows.replicas"].iter().any(|key| other.scalar_at(key) == Some("0"));
    if is_off || (other.has("x-bellows.schedule") && place.scalar_at("condition") != Some(COMPLETED)) {
        draft.findings.note_with(
            Consequence::Behavior,
            place,
            name,
            "is not waited for, because it does not start with the project",
        );
        return Ok(());
    }
    draft.app.push("depends_on", place.holding(draft.project.app_name(name)));
    Ok(())
}

/// Removes the apps without dependencies, then those that waited only for them, and so on.
pub fn check_cycles(apps: &[Tree]) -> ComposeResult {
    let name = |index: usize| apps[index].scalar_at("name").unwrap_or_default();
    let index_of: BTreeMap<&str, usize> = (0..apps.len()).map(|index| (name(index), index)).collect();
    let mut unmet = vec![0; apps.len()];
    let mut dependents = vec![Vec::new(); apps.len()];
    for (index, app) in apps.iter().enumerate() {
        for other in app.items_at("depends_on").iter().filter_map(|other| index_of.get(other.scalar()?)) {
            unmet[index] += 1;
            dependents[*other].push(index);
        }
    }
    let mut met: Vec<usize> = (0..apps.len()).filter(|index| unmet[*index] == 0).collect();
    while let Some(index) = met.pop() {
        for dependent in &dependents[index] {
            unmet[*dependent] -= 1;
            met.extend((unmet[*dependent] == 0).then_some(dependent));
        }
    }

    let waiting: Vec<usize> = (0..apps.len()).filter(|index| unmet[*index] > 0).collect();
    let Some(&first) = waiting.first() else { return Ok(()) };
    let names: Vec<&str> = waiting.into_iter().map(name).collect();
    apps[first]
        .require("depends_on")?
        .refuse(format!("the dependencies of {} have a cycle; remove one of them", names.join(", ")))
}

/// Runs after all other keys, because a job loses the fields of services.
pub fn add_kind(draft: &mut AppDraft<'_>) -> ComposeResult {
    let service = draft.service;
    draft.convert("deploy.update_config.parallelism", "disruption_budget", |count| {
        Ok(positive(count)?.map_or("100%".into(), serde_json::Value::from))
    });
    draft.convert("deploy.update_config.monitor", "min_ready", duration);
    draft.convert("deploy.update_config.order", "strategy", |order| {
        Ok(if one_of(order, &["start-first", "stop-first"])? == "stop-first" { "recreate" } else { "rolling" })
    });
    let restart = restart_key(service);
    let policy = restart.map(restart_policy).transpose()?;
    if !runs_to_completion(draft)? {
        return Ok(());
    }
    if let Some(count) = draft.app.get("replicas").filter(|count| count.scalar() == Some("0")) {
        return count
            .refuse("cannot switch off a job; give it `profiles`, and run `bellows rm` if it was applied before");
    }
    draft.app.set_default("kind", "job");
    if let Some(restart) = restart {
        let retries = if let Some(RestartPolicy::OnFailure { max_restarts }) = policy { max_restarts } else { None };
        draft.app.insert("retries", restart.holding(retries.unwrap_or(RETRIES_ON_FAILURE)));
    }
    draft.convert("deploy.restart_policy.max_attempts", "retries", integer);
    for field in ONLY_FOR_SERVICES {
        if let Some(removed) = draft.app.remove(field).filter(|removed| removed.key != service.key) {
            draft.findings.no_effect(&removed, "this service is a job");
        }
    }
    Ok(())
}

/// Many programs ignore SIGTERM as process 1, and pooled connections never end. Docker waits only for the grace period.
pub fn add_default_drain_deadline(AppDraft { app, .. }: &mut AppDraft<'_>) -> ComposeResult {
    if !app.has("policy") && !is_job(app) {
        app.set_default("drain_deadline", app.scalar_at("stop_grace").unwrap_or("10s").to_owned());
    }
    Ok(())
}

pub fn restart_key(service: &Tree) -> Option<&Tree> {
    service.get("deploy.restart_policy.condition").or(service.get("restart"))
}

pub fn restart_policy(restart: &Tree) -> ComposeResult<RestartPolicy> {
    let on_failure = |max_restarts| Ok(RestartPolicy::OnFailure { max_restarts });
    if let Some(Ok(count)) = restart.text()?.strip_prefix("on-failure:").map(str::parse) {
        return on_failure(Some(count));
    }
    match restart.text()? {
        "no" | "none" | "false" | "" => on_failure(Some(0)),
        "on-failure" => on_failure(None),
        "always" | "unless-stopped" | "any" => Ok(RestartPolicy::Always),
        other => Err(restart.unknown("value", other, &["no", "always", "on-failure", "unless-stopped"])),
    }
}

fn runs_to_completion(AppDraft { service, project, name, .. }: &AppDraft<'_>) -> ComposeResult<bool> {
    let mode = service.read("deploy.mode", |mode| match mode.text()? {
        "global" | "global-job" => {
            mode.refuse("there is no global mode; use `replicas` with `max_replicas_per_node: 1`")
        }
        _ => one_of(mode, &["replicated", "replicated-job"]),
    })?;
    Ok(match service.scalar_at("x-bellows.kind") {
        Some(kind) => kind == "job",
        None => {
            mode == Some("replicated-job") || service.has("x-bellows.schedule") || project.uses.awaited.contains(name)
        }
    })
}
