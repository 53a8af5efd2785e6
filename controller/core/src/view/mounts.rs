//! Where volumes are and may be, and which secrets a node may read.

use bellows_types::{AppSpec, NodeId};

use super::View;
use super::explain::Answer;
use crate::model::{App, Revision, split_key};
use crate::placement::filters::out_of_service;

impl View<'_> {
    /// Returns the nodes that could run an app if they had its volumes, the least loaded first.
    pub fn nodes_for_volumes(&self, spec: &AppSpec) -> Vec<NodeId> {
        let Some(cluster) = self.cluster() else { return Vec::new() };
        let unbound = AppSpec { mounts: Default::default(), ..spec.clone() };
        let able = cluster.state.nodes().filter(|(node, status)| {
            status.facts.supports_mounts
                && spec.resources.fits(&status.free())
                && out_of_service(&cluster, *node, &unbound).is_none()
        });
        let mut ranked: Vec<_> = able.map(|(node, status)| (status.load(), node)).collect();
        ranked.sort_unstable();
        ranked.into_iter().map(|(_, node)| node).collect()
    }

    pub fn replicas_with_volumes(&self, node: NodeId) -> u32 {
        let Some(state) = self.state() else { return 0 };
        let apps =
            state.replicas_on(node).into_iter().filter_map(|slot| self.model().apps.get(&state.replicas.at(slot).app));
        apps.map(|app| u32::from(app.has_volumes())).sum()
    }

    /// Returns the revisions whose secrets a node needs, newest first: none if it neither runs the app nor may start it.
    pub fn revisions_on<'m>(&self, node: NodeId, app: &'m App) -> Vec<&'m Revision> {
        let Some((state, status)) = self.state().zip(self.node_status(node)) else { return Vec::new() };
        let replicas = status
            .replicas
            .values()
            .map(|slot| state.replicas.at(*slot))
            .map(|replica| (replica.app, replica.revision));
        let allowed = status.allowances.values().map(|reserved| (reserved.allowance.app, reserved.allowance.revision));
        let here: Vec<_> = replicas.chain(allowed).filter(|(id, _)| *id == app.id).map(|(_, number)| number).collect();
        let may_start = |revision: &Revision| [app.current.number, app.serving().number].contains(&revision.number);
        app.history()
            .into_iter()
            .filter(|revision| here.iter().any(|number| may_start(revision) || *number == revision.number))
            .collect()
    }

    pub(super) fn explain_volumes(&self, app: &App) -> Option<Answer> {
        let spec = &app.serving().spec;
        let node = self.model().volume_node(spec)?;
        let name = self.node_name(node);
        let answer = match self.node_status(node) {
            None => format!("on {name}, which was removed; run `bellows volume restore` for each volume"),
            Some(status) if status.live_session().is_none() => {
                format!("the app waits for {name}, which has its volumes and is not connected")
            }
            Some(_) if self.cluster()?.is_paused(app) => {
                "a volume is being moved or restored; the app is stopped meanwhile".to_owned()
            }
            Some(_) => format!("on {name}, so the app runs only there, also while that node drains"),
        };
        let facts =
            self.model().volumes_of(spec).map(|(key, volume)| format!("volume {}: {}", split_key(key).1, volume.size));
        Some(Answer::new("Where is the data?", answer, facts.collect()))
    }
}
