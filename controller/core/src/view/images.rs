//! Where images are, and which nodes wait for them.

use bellows_types::reason::count;
use bellows_types::{AppSpec, Architecture, Lifecycle};

use super::View;
use super::explain::Answer;
use crate::context::ClusterView;
use crate::ids::NodeId;
use crate::model::App;
use crate::plan::prefetch;
use crate::state::replica::Replica;

const MAX_LISTED_NODES: usize = 10;

impl<'a> View<'a> {
    /// Returns the names of the nodes that have one of an image's manifests unpacked.
    pub fn image_holders<'d>(&self, digests: impl Iterator<Item = &'d str>) -> Vec<String> {
        let Some(state) = self.state() else { return Vec::new() };
        let mut holders = Vec::new();
        digests.for_each(|digest| holders.extend(state.images.holders(std::iter::once(digest), NodeId(0))));
        holders.sort_unstable();
        holders.into_iter().map(|node| self.node_name(node).to_string()).collect()
    }

    /// Returns the apps for which a node needs an image: for a replica, for an allowance, or to keep it ready.
    pub fn image_users_on(&self, node: NodeId, digest: &str) -> Vec<&'a App> {
        let Some((cluster, status)) = self.cluster().zip(self.node_status(node)) else { return Vec::new() };
        let kept = cluster.state.images.nodes.get(&node).and_then(|images| images.kept.as_ref());
        let replicas = cluster.replicas_of_node(node).map(|replica| replica.app);
        let here = replicas.chain(status.allowances.values().map(|reserved| reserved.allowance.app));
        let mut users: Vec<&App> =
            here.filter_map(|app| self.model().apps.get(&app)).filter(|app| app.uses_image(digest)).collect();
        if users.is_empty() && kept.is_some_and(|kept| kept.contains(digest)) {
            users.extend(
                self.model()
                    .apps
                    .values()
                    .filter(|app| app.uses_image(digest) && prefetch::nodes_for(&cluster, app).contains(&node)),
            );
        }
        users
    }

    /// Describes the pull that a replica waits for.
    pub(super) fn pull_of(&self, declared: &App, replica: &Replica) -> Option<String> {
        let waits = replica.observed.lifecycle == Lifecycle::Pulling;
        let revision = declared.revisions().find(|revision| waits && revision.runs_like(replica.revision))?;
        let pull = self.state()?.images.pull(replica.node, &revision.spec)?;
        Some(format!("{} pulls the image: {pull}", self.node_name(replica.node)))
    }

    /// Answers for apps with a pulled image, for those that scale to zero, and for those that some nodes cannot run.
    pub(super) fn explain_image(&self, declared: &App) -> Option<Answer> {
        let (spec, cluster) = (&declared.serving().spec, self.cluster()?);
        let (digest, images) = (&spec.template.main.image_digest, &cluster.state.images);
        let kept: Vec<String> =
            prefetch::nodes_for(&cluster, declared).into_iter().map(|node| self.node_name(node).to_string()).collect();
        let lacking = lacking_architectures(&cluster, spec);
        let is_pulled = || self.model().image_source(self.model().access.isolated(&spec.tenant), digest).is_some();
        if kept.is_empty() && lacking.is_none() && !is_pulled() {
            return None;
        }
        let holders = self.image_holders(spec.manifest_digests());
        let answer = match holders.len() {
            0 => "on no node yet".to_owned(),
            1..=MAX_LISTED_NODES => format!("ready on {}", holders.join(", ")),
            nodes => format!("ready on {}", count(nodes as u64, "node", "nodes")),
        };
        let mut facts = vec![format!("{} is pinned to {digest}", spec.template.main.image)];
        let others = spec.template.main.image_manifests.with_digest(digest).skip(1);
        facts.extend(others.map(|(architecture, digest)| format!("{architecture} nodes run {digest}")));
        facts.extend(lacking);
        facts.extend((!kept.is_empty()).then(|| format!("kept on {} for cold starts", kept.join(" and "))));
        let pull =
            |node: &NodeId| images.pull(*node, spec).map(|pull| format!("{} pulls it: {pull}", self.node_name(*node)));
        facts.extend(images.nodes.keys().filter_map(pull).take(MAX_LISTED_NODES));
        Some(Answer::new("Where is the image?", answer, facts))
    }
}

fn lacking_architectures(cluster: &ClusterView<'_>, spec: &AppSpec) -> Option<String> {
    let lacking = Architecture::list(cluster.architectures().into_iter().filter(|one| !spec.runs_on(*one)));
    (!lacking.is_empty())
        .then(|| format!("image {} lacks {lacking}, so no {lacking} node can run it", spec.template.main.image))
}
