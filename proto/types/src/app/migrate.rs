//! Fields that version 0.4 and earlier stored in a spec, and that nothing reads.

/// Stays with a stored revision, and is empty in every new one.
///
/// The values cannot be dropped when a spec is decoded. A change of one of them created a revision, and the log must
/// give the same revisions and digests when it is applied again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RetiredFields {
    /// The top-level `concurrency.target`.
    concurrency_target: Option<u32>,
    /// The file declared the default of `resources.cpu`.
    cpu_is_declared: bool,
    /// The file declared the default of `hold.time`.
    hold_time_is_declared: bool,
}

#[cfg(feature = "wire")]
mod wire {
    use bellows_proto::types as proto;

    use super::RetiredFields;
    use crate::app::HoldLimits;

    impl RetiredFields {
        pub(in crate::app) fn of(spec: &proto::AppSpec) -> Self {
            Self {
                concurrency_target: spec.concurrency.and_then(|concurrency| concurrency.target),
                cpu_is_declared: spec.cpu_is_declared,
                hold_time_is_declared: spec.hold.is_some_and(|hold| hold.time_is_declared),
            }
        }

        pub(in crate::app) fn added_to(self, mut spec: proto::AppSpec) -> proto::AppSpec {
            spec.cpu_is_declared = self.cpu_is_declared;
            if self.concurrency_target.is_some() {
                spec.concurrency.get_or_insert_default().target = self.concurrency_target;
            }
            if self.hold_time_is_declared {
                spec.hold.get_or_insert_with(|| HoldLimits::default().into()).time_is_declared = true;
            }
            spec
        }
    }
}
