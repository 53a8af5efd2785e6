//! Invariant 14: the declared state.

use super::Violation;
use crate::model::Model;

pub(super) fn check(model: &Model) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut fail = |text: String| violations.push(Violation { number: 14, text });
    for (key, id) in &model.app_names {
        match model.apps.get(id) {
            Some(app) if (&app.current.spec.tenant, &app.current.spec.name) == (&key.0, &key.1) => {}
            _ => fail(format!("name {}/{} refers to {id}, which has another name", key.0, key.1)),
        }
    }
    if model.declared_apps().count() != model.app_names.len() {
        fail(format!("{} apps, {} names", model.apps.len(), model.app_names.len()));
    }
    for app in model.apps.values() {
        let is_listed = |owner| model.apps.get(owner).is_some_and(|owner| owner.runs.active.contains(&app.id));
        if app.run.as_ref().is_some_and(|run| !is_listed(&run.app))
            || model.active_runs(app).count() != app.runs.active.len()
        {
            fail(format!("the runs of {} and their list differ", app.id));
        }
    }
    if model.apps.keys().any(|id| *id > model.last_app) || model.nodes.keys().any(|id| *id > model.last_node) {
        fail("an id is above the last one given out".to_owned());
    }
    for (name, id) in &model.node_names {
        if model.nodes.get(id).is_none_or(|node| node.name != *name) {
            fail(format!("node name {name} refers to {id}, which has another name"));
        }
    }
    if model.node_names.len() != model.nodes.len() {
        fail(format!("{} nodes, {} names", model.nodes.len(), model.node_names.len()));
    }
    violations
}
