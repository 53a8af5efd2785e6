//! Decides what a rollback restores, by command or by `rollback_after`. It undoes a release, and nothing that has happened since.

use bellows_types::AppSpec;
use bellows_types::app::Scale;

use super::ports::split_taken_routes;
use super::{AdmissionContext, permissions};
use crate::context::ClusterView;
use crate::model::apply::check_replicas;
use crate::model::{App, callers};

/// An earlier spec, as far as it is allowed now.
pub(crate) struct RestoredSpec {
    pub spec: AppSpec,
    /// Each part that it lacks, with the reason.
    pub left_out: Vec<String>,
}

impl RestoredSpec {
    /// Keeps the number of replicas, admits no caller again, and takes no route or name from another app.
    pub fn of(view: &ClusterView<'_>, app: &App, earlier: &AppSpec) -> Self {
        let mut spec = app.with_wanted(earlier.clone());
        let mut left_out = Vec::new();

        let (free, taken) = split_taken_routes(view, &spec);
        spec.traffic.routes = free;
        left_out.extend(taken.iter().map(|route| format!("{} (it is taken now)", route.describe())));

        let taken = spec.aliases.extract_if(.., |alias| is_name_taken(view, earlier, alias));
        left_out.extend(taken.map(|alias| format!("the alias {alias} (it is taken now)")));

        let revoked = callers::limit(&mut spec.allow, &app.current.spec.allow);
        left_out.extend(revoked.iter().map(|caller| format!("the revoked caller {caller}")));

        if let Scale::Fixed { replicas: replicas @ 2.. } = spec.scale
            && check_replicas(earlier, replicas).is_err()
        {
            spec.scale = Scale::Fixed { replicas: 1 };
            left_out.push(format!("{} of its {replicas} replicas (its data has one writer)", replicas - 1));
        }
        Self { spec, left_out }
    }

    /// Leaves out the routes that the requester could not apply.
    pub(super) fn limit_to_requester(&mut self, ctx: &AdmissionContext<'_>) {
        let mut with_one = self.spec.clone();
        let forbidden = self.spec.traffic.routes.extract_if(.., |route| {
            with_one.traffic.routes = vec![route.clone()];
            permissions::check_routes(ctx, &with_one).is_err()
        });
        self.left_out.extend(forbidden.map(|route| format!("{} (only an admin can add it)", route.describe())));
    }

    /// Returns `without …`, unless the spec is complete.
    pub fn omissions(&self) -> Option<String> {
        (!self.left_out.is_empty()).then(|| format!("without {}", self.left_out.join(" and ")))
    }
}

fn is_name_taken(view: &ClusterView<'_>, spec: &AppSpec, alias: &String) -> bool {
    let mut others =
        view.model.apps_of(&spec.tenant).map(|app| &app.current.spec).filter(|other| other.name != spec.name);
    others.any(|other| {
        other.template.project == spec.template.project && (other.name == *alias || other.aliases.contains(alias))
    })
}
