//! Completes a service from its image, as Docker does: `HEALTHCHECK` and `EXPOSE`.

use bellows_types::app::docker::MAX_LISTED_PORTS;
use bellows_types::app::{CheckAction, HealthCheck, ReplicaLimits};
use bellows_types::{AppSpec, Millis};

use crate::request::ImageFacts;

/// Docker's defaults.
const CHECK_INTERVAL_AND_TIMEOUT: Millis = Millis(30_000);
const CHECK_RETRIES: u32 = 3;
const START_INTERVAL: Millis = Millis(5_000);
/// That of the usual reservation, which the smaller one must not lower.
const CPU_WEIGHT: u32 = 10;

pub(super) fn follow_docker(spec: &mut AppSpec, image: &ImageFacts) {
    let Some(rules) = &mut spec.template.like_docker else { return };
    if spec.template.main.limits.no_cpu_limit {
        spec.template.main.resources.cpu = ReplicaLimits::DOCKER_CPU;
        spec.template.main.limits.cpu_weight.get_or_insert(CPU_WEIGHT);
    }
    rules.exposed_ports = image.ports.iter().copied().take(MAX_LISTED_PORTS).collect();
    let own = &mut rules.timing;
    let of_image = image.timing;
    if spec.template.main.health.readiness.is_none() && !rules.ignores_image_check && !image.check.is_empty() {
        spec.template.main.health.readiness = Some(HealthCheck {
            action: CheckAction::Exec { command: image.check.clone() },
            initial_delay: Millis(0),
            period: own.interval.or(of_image.interval).unwrap_or(CHECK_INTERVAL_AND_TIMEOUT),
            timeout: own.timeout.or(of_image.timeout).unwrap_or(CHECK_INTERVAL_AND_TIMEOUT),
            success_threshold: 1,
            failure_threshold: own.retries.or(of_image.retries).unwrap_or(CHECK_RETRIES),
        });
    }

    let Some(check) = &mut spec.template.main.health.readiness else { return };
    own.start_period = own.start_period.or(of_image.start_period);
    check.initial_delay = check.period;
    if own.start_period.is_some() {
        let default = check.period.min(START_INTERVAL);
        check.initial_delay = *own.start_interval.get_or_insert(of_image.start_interval.unwrap_or(default));
    }
}
