//! Validation of a whole spec. Reports every invalid field at once, with a way to correct it.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::bounds::{self, Bounds, is_name};
use super::{AppSpec, DisconnectPolicy};
use crate::units::{Bytes, CpuMilli, Millis};

/// What to tell a user whose name [`is_name`] rejects.
pub const NAME_RULE: &str = "use 1 to 63 of a-z, 0-9 and \"-\", beginning and ending with a letter or digit";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub struct FieldError {
    /// Path in the app file, for example `policy.max`.
    pub field: String,
    pub problem: String,
    /// How to correct the problem.
    pub fix: String,
}

impl fmt::Display for FieldError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}; {}", self.field, self.problem, self.fix)
    }
}

/// Collects the errors of a spec.
#[derive(Default)]
pub(super) struct Validator(Vec<FieldError>);

impl Validator {
    pub(super) fn reject(&mut self, field: &str, problem: impl Into<String>, fix: impl Into<String>) {
        self.0.push(FieldError { field: field.to_owned(), problem: problem.into(), fix: fix.into() });
    }

    pub(super) fn require(&mut self, valid: bool, field: &str, problem: impl Into<String>, fix: impl Into<String>) {
        if !valid {
            self.reject(field, problem, fix);
        }
    }

    /// `format` adds the unit to a value.
    pub(super) fn require_range<T: fmt::Display>(
        &mut self,
        range: Bounds,
        field: &str,
        value: u64,
        format: impl Fn(u64) -> T,
    ) {
        if !range.contains(value) {
            let fix = format!("use a value between {} and {}", format(range.min), format(range.max));
            self.reject(field, format!("{} is out of range", format(value)), fix);
        }
    }

    /// As [`Self::require_range`], but accepts zero, which means "not set".
    pub(super) fn require_range_or_zero<T: fmt::Display>(
        &mut self,
        range: Bounds,
        field: &str,
        value: u64,
        format: impl Fn(u64) -> T,
    ) {
        if value != 0 {
            self.require_range(range, field, value, format);
        }
    }
}

/// Formats a value without a unit.
pub(super) fn number(value: u64) -> u64 {
    value
}

/// Formats a share as app files write it: `60%`, `62.5%`.
pub(super) fn percent(permille: u64) -> String {
    match (permille / 10, permille % 10) {
        (whole, 0) => format!("{whole}%"),
        (whole, tenth) => format!("{whole}.{tenth}%"),
    }
}

impl AppSpec {
    /// # Errors
    /// One error for each invalid field.
    pub fn validate(&self) -> Result<(), Vec<FieldError>> {
        let mut validator = Validator::default();
        self.validate_names(&mut validator);
        self.validate_command(&mut validator);
        self.validate_resources(&mut validator);
        self.validate_times(&mut validator);
        self.validate_placement(&mut validator);
        self.validate_ports(&mut validator);
        self.validate_traffic(&mut validator);
        self.validate_access(&mut validator);
        self.validate_mounts(&mut validator);
        self.validate_standby(&mut validator);
        self.validate_kind(&mut validator);
        self.validate_release(&mut validator);
        self.validate_docker_rules(&mut validator);
        self.validate_canary(&mut validator);
        self.validate_sticky(&mut validator);
        self.names().validate(&mut validator);
        self.template.main.health.validate(&mut validator);
        self.template.main.security.validate(&mut validator);
        self.template.main.options.validate(&mut validator);
        self.scale.validate(&mut validator);
        if validator.0.is_empty() { Ok(()) } else { Err(validator.0) }
    }

    fn validate_names(&self, validator: &mut Validator) {
        for (field, name) in [("name", &self.name), ("tenant", &self.tenant)] {
            validator.require(is_name(name), field, format!("\"{name}\" is not a valid name"), NAME_RULE);
        }
        validator.require(
            !self.template.main.image.is_empty(),
            "image",
            "is empty",
            "use a name from `bellows image ls`",
        );
    }

    fn validate_command(&self, validator: &mut Validator) {
        for key in self.template.main.env.keys() {
            let valid = !key.is_empty() && !key.contains(['=', '\0']);
            let problem = format!("\"{key}\" is not a valid variable name");
            validator.require(valid, "env", problem, "use a name without \"=\" and NUL characters");
        }
        let mut texts =
            self.template.main.command.iter().chain(&self.template.main.args).chain(self.template.main.env.values());
        validator.require(
            !texts.any(|text| text.contains('\0')),
            "command",
            "a command, argument or variable contains a NUL character",
            "remove it: the kernel cannot pass it to a process",
        );
    }

    fn validate_resources(&self, validator: &mut Validator) {
        validator.require_range(bounds::CPU_MILLI, "resources.cpu", self.resources().cpu.0, CpuMilli);
        validator.require_range(bounds::MEMORY_BYTES, "resources.memory", self.resources().memory.0, Bytes);
        self.template.main.limits.validate(self.resources(), self.measures_memory, validator);
        self.observability.validate(validator);
    }

    fn validate_times(&self, validator: &mut Validator) {
        validator.require_range(bounds::STOP_GRACE_MS, "stop_grace", self.stop_grace.0, Millis);
        validator.require_range(bounds::DRAIN_DEADLINE_MS, "drain_deadline", self.drain_deadline.0, Millis);
        if let Some(length) = self.min_ready {
            validator.require_range(bounds::MIN_READY_MS, "min_ready", length.0, Millis);
        }
        if let Some(length) = self.rollback_after {
            validator.require_range(bounds::ROLLBACK_AFTER_MS, "rollback_after", length.0, Millis);
        }
        if let DisconnectPolicy::StopAfter(length) = self.template.on_disconnect {
            validator.require_range(bounds::STOP_AFTER_MS, "when_cut_off.stop_after", length.0, Millis);
        }
    }

    fn validate_placement(&self, validator: &mut Validator) {
        let most = bounds::MAX_PRIORITY;
        validator.require(
            (-most..=most).contains(&self.priority),
            "priority",
            "is out of range",
            format!("use a value between -{most} and {most}"),
        );
        self.disruption_budget.iter().for_each(|budget| budget.validate(validator));
        if let Some(max) = self.max_per_node {
            validator.require_range(bounds::PER_NODE, "max_per_node", max.into(), number);
        }
        if let Some(spread) = &self.spread {
            spread.validate(validator);
        }
        for (index, constraint) in self.constraints.iter().enumerate() {
            constraint.validate(validator, &format!("constraints[{index}]"));
        }
    }

    fn validate_ports(&self, validator: &mut Validator) {
        let mut numbers = BTreeSet::new();
        let mut names = BTreeSet::new();
        for (index, port) in self.ports().iter().enumerate() {
            let field = format!("ports[{index}]");
            validator.require_range(bounds::PORT, &field, port.port.into(), number);
            let problem = format!("port {} is declared twice", port.port);
            validator.require(numbers.insert(port.port), &field, problem, "remove one");
            if port.name.is_empty() {
                continue;
            }
            validator.require(is_name(&port.name), &field, format!("\"{}\" is not a valid name", port.name), NAME_RULE);
            validator.require(
                names.insert(&port.name),
                &field,
                format!("the name \"{}\" is used twice", port.name),
                "give each port its own name",
            );
        }
    }
}
