//! Returns a service that follows Docker to the node of its stored layer.
//!
//! Unlike a volume, a layer does not keep the service from leaving a node that is lost or cordoned.

use std::borrow::Cow;

use bellows_types::app::{Constraint, ConstraintOperator};
use bellows_types::{AppId, AppSpec, NodeId, SpecDigest};

use super::filters::unsuitable;
use crate::context::ClusterView;
use crate::model::Revision;
use crate::state::rejections::{Filter, NODE_WITH_FILES};
use crate::state::replica::Replica;

/// Restricts a placement to the node that has the files of the app's only replica.
pub fn with_files<'s>(
    view: &ClusterView<'_>,
    app: AppId,
    revision: &Revision,
    mut spec: Cow<'s, AppSpec>,
) -> Cow<'s, AppSpec> {
    if let Some(node) = node_with_files(view, app, &revision.spec) {
        let (label, values) = (NODE_WITH_FILES.to_owned(), vec![view.node_name(node).into_owned()]);
        spec.to_mut().constraints.push(Constraint { label, operator: ConstraintOperator::In, values });
    }
    spec
}

pub fn node_with_files(view: &ClusterView<'_>, app: AppId, spec: &AppSpec) -> Option<NodeId> {
    // Volumes choose the node themselves.
    if spec.template.like_docker.is_none() || view.wanted(app) > 1 || view.model.volume_node(spec).is_some() {
        return None;
    }
    let digest = digest_of(view, spec)?;
    // A replica is known before its node reports the layer.
    let user = view
        .replicas_of(app)
        .map(|(_, replica)| replica)
        .filter(|replica| has_layer(view, replica, spec))
        .max_by_key(|replica| replica.id);
    let holders = view.state.volumes.layers_of(app).filter(|(layer, _)| layer.digest == digest).map(|(_, node)| node);
    // An agent that restarts is back in a moment.
    let is_usable = |node| !view.is_gone(node) && matches!(unsuitable(view, node, spec), None | Some(Filter::NotUp));
    user.map(|replica| replica.node).into_iter().chain(holders).find(|node| is_usable(*node))
}

pub fn has_layer(view: &ClusterView<'_>, replica: &Replica, spec: &AppSpec) -> bool {
    view.spec_of(&replica.origin()).is_some_and(|own| own.has_layer_of(spec))
}

pub fn digest_of(view: &ClusterView<'_>, spec: &AppSpec) -> Option<SpecDigest> {
    spec.layer_spec().map(|part| (view.rules.spec_digest)(&part))
}
