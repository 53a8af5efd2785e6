//! Lets a service without `x-bellows` and with one replica follow Docker in health checks, ports and restarts.
//!
//! All of that goes into `like_docker`. The controller completes it from the image.

use bellows_types::app::{RestartPolicy, bounds};

use super::draft::{AppDraft, has_one_replica, is_job};
use super::findings::Consequence;
use super::lifecycle::{duration, restart_key, restart_policy};
use super::resources::positive;
use super::tree::{ComposeResult, EXTENSION, Tree};
use super::values::is_set;

pub fn add_rules(draft: &mut AppDraft<'_>) -> ComposeResult {
    if is_job(&draft.app) {
        return Ok(());
    }
    let is_plain = !draft.service.has(EXTENSION) && has_one_replica(&draft.app);
    if !is_plain && !draft.app.has("like_docker") {
        return note_other_rules(draft);
    }
    add_restart(draft)?;
    add_check(draft)?;
    let is_health_awaited =
        |(_, dependency): &&(String, Tree)| dependency.scalar_at("condition") == Some("service_healthy");
    let awaited = draft.service.fields_at("depends_on").iter().filter(is_health_awaited);
    let awaited: Vec<String> = awaited.map(|(name, _)| draft.project.app_name(name)).collect();
    for dependency in draft.app.items_at("depends_on").to_vec() {
        if !awaited.iter().any(|name| dependency.scalar() == Some(name)) {
            draft.app.push("like_docker.only_started", dependency);
        }
    }
    Ok(())
}

fn add_restart(draft: &mut AppDraft<'_>) -> ComposeResult {
    let service = draft.service;
    let mut policy = match restart_key(service) {
        Some(restart) => restart_policy(restart)?,
        // The default condition is `any`.
        None if service.has("deploy.restart_policy") => RestartPolicy::Always,
        None => {
            draft.findings.note(
                service,
                "is restarted when it fails, although it has no `restart`; `restart: \"no\"` prevents that",
            );
            RestartPolicy::default()
        }
    };
    if let RestartPolicy::OnFailure { max_restarts: most @ None } = &mut policy {
        let attempts = service.read("deploy.restart_policy.max_attempts", positive)?.flatten();
        *most = attempts.and_then(|count| count.try_into().ok());
    }
    draft.app.set_default("like_docker.restart", if policy == RestartPolicy::Always { "always" } else { "on_failure" });
    if let RestartPolicy::OnFailure { max_restarts: Some(count) } = policy
        && bounds::RETRIES.contains(count)
    {
        draft.app.set_default("like_docker.max_restarts", count);
    }
    Ok(())
}

fn add_check(draft: &mut AppDraft<'_>) -> ComposeResult {
    let Some(check) = draft.service.get("healthcheck") else { return Ok(()) };
    if is_set(check, "disable")? || check.items_at("test").first().and_then(Tree::scalar) == Some("NONE") {
        draft.app.set_default("like_docker.ignore_image_check", true);
        return Ok(());
    }
    if !check.has("test") {
        draft.convert("healthcheck.interval", "like_docker.interval", duration);
        draft.convert("healthcheck.timeout", "like_docker.timeout", duration);
        draft.convert("healthcheck.retries", "like_docker.retries", positive);
    }
    draft.convert("healthcheck.start_period", "like_docker.start_period", duration);
    draft.convert("healthcheck.start_interval", "like_docker.start_interval", duration);
    Ok(())
}

fn note_other_rules(AppDraft { service, findings, app, .. }: &mut AppDraft<'_>) -> ComposeResult {
    const RESTARTED: &str = "a service with `x-bellows` or several replicas is restarted whenever it exits; \
        `x-bellows: {kind: job}` runs it to completion";
    if let Some(restart) = restart_key(service)
        && restart_policy(restart)? != RestartPolicy::Always
    {
        findings.note(restart, RESTARTED);
    }
    findings.without_effect(service, "deploy.restart_policy.max_attempts", RESTARTED);
    let timing = "healthcheck.start_period healthcheck.start_interval";
    findings.without_effect(service, timing, "the check is repeated until it first passes");
    if let Some(check) = service.get("healthcheck").filter(|check| !check.has("test") && !check.has("disable")) {
        findings
            .no_effect(check, "with `x-bellows` or several replicas, the image's HEALTHCHECK is not run; add `test`");
    }
    let text = "with `x-bellows` or several replicas, each stop, restart and rollout deletes the files outside of volumes; \
        mount a named volume where it writes data. With one replica, that volume takes over the present files";
    findings.note_with(Consequence::Data, service, "", text);
    if !service.has(EXTENSION) {
        let text =
            "its replicas have one address, and get requests only while the first port is open and the check passes";
        findings.note(service, text);
    } else if let Some(check) = service.get("healthcheck.test").filter(|_| has_one_replica(app) && !app.has("policy")) {
        let text = "with `x-bellows`, the check runs at once and decides about requests; add `like_docker: {}` there to follow Docker";
        findings.note(check, text);
    }
    Ok(())
}
