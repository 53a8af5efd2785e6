//! Rules for the choice of nodes.

use serde::{Deserialize, Serialize};

use super::bounds::{self, is_label_key};
use super::validate::{Validator, number, percent};
use crate::units::Permille;

/// A condition on a node's labels.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Constraint {
    /// The label's key.
    pub label: String,
    pub operator: ConstraintOperator,
    /// Empty for `Exists` and `NotExists`.
    pub values: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ConstraintOperator {
    In,
    /// Also true when the node lacks the label.
    NotIn,
    Exists,
    NotExists,
}

/// Distributes replicas evenly over the values of a node label.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spread {
    /// A label's key, or "node" to treat every node as a value of its own.
    pub by: String,
    /// Allowed difference between the fullest and the emptiest value. A value counts when one of its nodes is in service and meets the
    /// constraints, whether or not it has room: otherwise the skew could never be exceeded.
    pub max_skew: u32,
    pub when_full: WhenFull,
}

/// What happens when no node keeps the skew.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WhenFull {
    /// Places the replica anyway and reports it.
    Relax,
    /// Leaves the replica unplaced and reports it.
    Refuse,
}

/// How many replicas releases, drains and rebalancing replace at a time, from the start of a replacement until the old replica has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DisruptionBudget {
    Replicas(u32),
    /// Of the wanted replicas.
    Share(Permille),
}

impl DisruptionBudget {
    /// Returns at least 1, so that a small app can be released.
    pub fn of(self, wanted: u32) -> u32 {
        match self {
            Self::Replicas(replicas) => replicas,
            Self::Share(share) => u32::try_from(u64::from(wanted) * u64::from(share.0) / 1_000).unwrap_or(u32::MAX),
        }
        .max(1)
    }

    pub(super) fn validate(self, validator: &mut Validator) {
        match self {
            Self::Replicas(replicas) => {
                validator.require_range(bounds::MAX_REPLICAS, "disruption_budget", replicas.into(), number)
            }
            Self::Share(share) => {
                validator.require_range(bounds::BUDGET_PERMILLE, "disruption_budget", share.0.into(), percent)
            }
        }
    }
}

impl super::AppSpec {
    /// Returns whether its replicas fetch their own work. One that scales on metrics may have a port for checks or statistics.
    pub fn takes_jobs(&self) -> bool {
        self.ports().is_empty() || (!self.metrics().is_empty() && self.traffic.routes.is_empty())
    }

    /// Returns whether a node with these labels meets the constraints.
    pub fn accepts_labels(&self, labels: &std::collections::BTreeMap<String, String>) -> bool {
        self.constraints.iter().all(|one| one.is_met(labels.get(&one.label).map(String::as_str)))
    }
}

impl Constraint {
    pub fn is_met(&self, value: Option<&str>) -> bool {
        let listed = || value.is_some_and(|value| self.values.iter().any(|one| one == value));
        match self.operator {
            ConstraintOperator::In => listed(),
            ConstraintOperator::NotIn => !listed(),
            ConstraintOperator::Exists => value.is_some(),
            ConstraintOperator::NotExists => value.is_none(),
        }
    }

    pub(super) fn validate(&self, validator: &mut Validator, field: &str) {
        validate_label(validator, field, &self.label);
        let takes_values = matches!(self.operator, ConstraintOperator::In | ConstraintOperator::NotIn);
        match (takes_values, self.values.is_empty()) {
            (true, true) => validator.reject(field, "has no values to compare with", "list at least one value"),
            (false, false) => validator.reject(
                field,
                "has values, but its operator only tests whether the label exists",
                "remove the values, or use `in`",
            ),
            (true, false) | (false, true) => {}
        }
    }
}

impl Spread {
    pub(super) fn validate(&self, validator: &mut Validator) {
        validate_label(validator, "spread.by", &self.by);
        validator.require_range(bounds::SKEW, "spread.max_skew", self.max_skew.into(), number);
    }
}

fn validate_label(validator: &mut Validator, field: &str, label: &str) {
    validator.require(
        is_label_key(label),
        field,
        format!("\"{label}\" is not a valid label key"),
        "use 1 to 63 letters, digits, dashes, dots, underscores and slashes",
    );
}

#[cfg(feature = "wire")]
mod wire {
    use bellows_proto::types as proto;
    use proto::constraint::Operator;

    use proto::disruption_budget::Amount;

    use super::{Constraint, ConstraintOperator, DisruptionBudget, Permille, Spread, WhenFull};
    use crate::wire::{InvalidField, required};

    impl From<DisruptionBudget> for proto::DisruptionBudget {
        fn from(budget: DisruptionBudget) -> Self {
            let amount = match budget {
                DisruptionBudget::Replicas(replicas) => Amount::Replicas(replicas),
                DisruptionBudget::Share(share) => Amount::Permille(share.0),
            };
            Self { amount: Some(amount) }
        }
    }

    impl TryFrom<proto::DisruptionBudget> for DisruptionBudget {
        type Error = InvalidField;

        fn try_from(budget: proto::DisruptionBudget) -> Result<Self, InvalidField> {
            Ok(match required("disruption_budget", budget.amount)? {
                Amount::Replicas(replicas) => Self::Replicas(replicas),
                Amount::Permille(share) => Self::Share(Permille(share)),
            })
        }
    }

    impl From<&Constraint> for proto::Constraint {
        fn from(constraint: &Constraint) -> Self {
            let operator = match constraint.operator {
                ConstraintOperator::In => Operator::In,
                ConstraintOperator::NotIn => Operator::NotIn,
                ConstraintOperator::Exists => Operator::Exists,
                ConstraintOperator::NotExists => Operator::NotExists,
            };
            Self { label: constraint.label.clone(), operator: operator.into(), values: constraint.values.clone() }
        }
    }

    impl TryFrom<proto::Constraint> for Constraint {
        type Error = InvalidField;

        fn try_from(constraint: proto::Constraint) -> Result<Self, InvalidField> {
            let operator = match Operator::try_from(constraint.operator) {
                Ok(Operator::In) => ConstraintOperator::In,
                Ok(Operator::NotIn) => ConstraintOperator::NotIn,
                Ok(Operator::Exists) => ConstraintOperator::Exists,
                Ok(Operator::NotExists) => ConstraintOperator::NotExists,
                Ok(Operator::Unspecified) | Err(_) => {
                    return Err(InvalidField::unknown_value("operator", constraint.operator));
                }
            };
            Ok(Self { label: constraint.label, operator, values: constraint.values })
        }
    }

    impl From<&Spread> for proto::Spread {
        fn from(spread: &Spread) -> Self {
            let when_full = match spread.when_full {
                WhenFull::Relax => proto::spread::WhenFull::Relax,
                WhenFull::Refuse => proto::spread::WhenFull::Refuse,
            };
            Self { by: spread.by.clone(), max_skew: spread.max_skew, when_full: when_full.into() }
        }
    }

    impl TryFrom<proto::Spread> for Spread {
        type Error = InvalidField;

        fn try_from(spread: proto::Spread) -> Result<Self, InvalidField> {
            let when_full = match proto::spread::WhenFull::try_from(spread.when_full) {
                Ok(proto::spread::WhenFull::Relax) => WhenFull::Relax,
                Ok(proto::spread::WhenFull::Refuse) => WhenFull::Refuse,
                Ok(proto::spread::WhenFull::Unspecified) | Err(_) => {
                    return Err(InvalidField::unknown_value("spread.when_full", spread.when_full));
                }
            };
            Ok(Self { by: spread.by, max_skew: spread.max_skew, when_full })
        }
    }
}
