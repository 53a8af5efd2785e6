//! Lists what nodes have and the declared state lacks or has replaced. It is kept until it expires or an operator decides.

use std::collections::{BTreeMap, BTreeSet};

use bellows_types::reason::count;
use bellows_types::volume::{HeldLayer, HeldVolume, StoredLayer, VolumeFileState};
use bellows_types::{AppId, AppSpec, NodeId, RevisionNumber, Timestamp, VolumeGeneration};

use crate::context::ClusterView;
use crate::model::command::{Refusal, UnknownNode};
use crate::model::volumes::VolumeFile;
use crate::own_layer::awaited_node;
use crate::placement::layers::{services_to_move, services_with_files};
use crate::state::replica::{OwnershipStatus, Replica};
use crate::unused_layers;

/// Programs see these names in snake case, so they must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum OrphanKind {
    App,
    Release,
    /// Data of a volume that is not recorded, or that cannot be ordered against the record.
    Volume,
    /// Newer data of a recorded volume.
    Move,
    /// Older data of a recorded volume, or files that a service has left.
    Replaced,
    Node,
}

#[derive(Clone, Debug)]
pub struct Orphan<'a> {
    /// Begins with the kind.
    pub id: String,
    pub kind: OrphanKind,
    pub subject: OrphanSubject<'a>,
    pub nodes: BTreeSet<String>,
    pub description: String,
    pub expires: Option<Timestamp>,
}

#[derive(Clone, Debug)]
pub enum OrphanSubject<'a> {
    /// `newest` has the highest revision. Its spec is missing if its agent has not sent it.
    Replicas {
        all: Vec<&'a Replica>,
        newest: &'a Replica,
        spec: Option<&'a AppSpec>,
    },
    File(NodeId, &'a HeldVolume),
    /// `used_as` is the layer of the service that could adopt the file.
    Layer {
        node: NodeId,
        file: HeldLayer,
        used_as: Option<StoredLayer>,
    },
    Node(&'a UnknownNode),
}

impl OrphanKind {
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// Returns the tenant in the id of replaced data, which may lack its last parts.
pub fn tenant_of_replaced_data(id: &str) -> Option<&str> {
    id.strip_prefix(OrphanKind::Replaced.name())?.strip_prefix('/')?.split('/').next()
}

impl Orphan<'_> {
    pub fn generation(&self) -> Option<VolumeGeneration> {
        match self.subject {
            OrphanSubject::File(_, file) => Some(file.label.generation),
            OrphanSubject::Replicas { .. } | OrphanSubject::Layer { .. } | OrphanSubject::Node(_) => None,
        }
    }
}

impl<'a> ClusterView<'a> {
    /// Returns all of them, by id.
    pub fn orphans(&self) -> Vec<Orphan<'a>> {
        let files = self.state.volumes.all_files().filter_map(|(node, file)| self.orphaned_file(node, file));
        let layers = self.state.volumes.all_layers().flat_map(|(file, node)| unused_layers::orphans(self, node, file));
        let nodes = self.state.unknown_nodes.values().map(orphaned_node);
        let mut all: Vec<_> = self.orphaned_replicas().into_iter().chain(files).chain(layers).chain(nodes).collect();
        all.sort_by(|one, other| one.id.cmp(&other.id));
        all
    }

    /// The last parts of an id may be left out if the rest is unique.
    pub fn find_orphan(&self, id: &str) -> Result<Orphan<'a>, Refusal> {
        let matches = |orphan: &Orphan<'_>| {
            orphan.id.strip_prefix(id).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        let mut found: Vec<_> = self.orphans().into_iter().filter(matches).collect();
        match found.len() {
            1 if id.contains('/') => Ok(found.remove(0)),
            0 | 1 => Err(Refusal::NotFound(format!("there is no orphan {id:?}; `bellows orphan ls` lists them"))),
            _ => Err(Refusal::Conflict(format!(
                "{id:?} means several orphans, such as {} and {}; give a whole id",
                found[0].id, found[1].id
            ))),
        }
    }

    /// Returns the keys of the volumes that would lose data with a node. Replaced data counts only while the volume's own is out of reach.
    pub fn stranded_with(&self, node: NodeId) -> BTreeSet<String> {
        let files = self.state.volumes.all_files().filter(|(holder, _)| *holder == node).map(|(_, file)| file);
        let is_reachable =
            |key: &str| self.state.volumes.active_files(key).any(|(holder, _)| self.is_connected(holder));
        let counts = |file: &&'a HeldVolume| {
            self.orphaned_file(node, file)
                .is_some_and(|orphan| orphan.kind != OrphanKind::Replaced || !is_reachable(&file.label.key))
        };
        let kept = files.filter(counts);
        let unsaved = self.model.unsaved_volumes_on(node);
        self.model.volumes_on(node).chain(unsaved).chain(kept.map(|file| &file.label.key)).cloned().collect()
    }

    /// Returns the keys of the services that would lose their files outside volumes with a node.
    pub fn services_stranded_with(&self, node: NodeId) -> Vec<String> {
        let waiting =
            self.model.declared_apps().filter(|app| awaited_node(self, app.id, &app.serving().spec) == Some(node));
        let specs = services_with_files(self, node).chain(waiting).map(|app| &app.current.spec);
        Vec::from_iter(specs.map(|spec| format!("{}/{}", spec.tenant, spec.name)).collect::<BTreeSet<_>>())
    }

    /// Returns how many services have yet to get their files off a node.
    pub fn layers_leaving(&self, node: NodeId) -> u32 {
        services_to_move(self, node).iter().map(|_| 1).sum()
    }

    fn orphaned_replicas(&self) -> Vec<Orphan<'a>> {
        let mut groups: BTreeMap<(AppId, Option<RevisionNumber>), Vec<&Replica>> = BTreeMap::new();
        for replica in self.state.replicas.iter().filter(|replica| self.is_unrecorded(replica)) {
            let release = self.model.apps.contains_key(&replica.app).then_some(replica.revision);
            groups.entry((replica.app, release)).or_default().push(replica);
        }
        groups.into_values().filter_map(|all| self.orphaned_group(all)).collect()
    }

    fn is_unrecorded(&self, replica: &Replica) -> bool {
        let Some(app) = self.model.apps.get(&replica.app).filter(|_| replica.ownership == OwnershipStatus::Declared)
        else {
            return replica.ownership == OwnershipStatus::Orphan;
        };
        replica.revision > app.current.number
            && self.spec_of(&replica.origin()).is_none_or(|spec| !spec.runs_same(&app.serving().spec))
    }

    fn orphaned_group(&self, all: Vec<&'a Replica>) -> Option<Orphan<'a>> {
        let newest = newest_serving(&all)?;
        let (app, revision, spec) = (newest.app, newest.revision, self.spec_of(&newest.origin()));
        let declared = spec.map_or(self.model.apps.get(&app), |spec| self.model.app_named(spec));
        let name = spec.or(declared.map(|app| &*app.current.spec)).map(|spec| format!("{}/{}", spec.tenant, spec.name));
        let name = name.unwrap_or_else(|| "unknown".to_owned());
        let replicas = count(all.len() as u64, "replica", "replicas");
        let image = spec.map(|spec| format!(" with image {}", spec.template.main.image)).unwrap_or_default();
        let is_trial = all.iter().all(|replica| replica.placement.is_for_trial());
        let trial = if is_trial { ", started as a test replica that may not have passed its test" } else { "" };
        let (kind, last_part, description) = match declared {
            Some(known) if known.id == app => {
                let recorded = known.current.number;
                let text = format!(
                    "{replicas} of revision {revision}{image}{trial}; the newest recorded revision is {recorded}"
                );
                (OrphanKind::Release, revision.to_string(), text)
            }
            Some(_) if spec.is_some_and(|spec| spec.run_options().is_some()) => (
                OrphanKind::Release,
                app.to_string(),
                format!("a run{image} that is not recorded; it finishes when its program exits"),
            ),
            Some(_) => {
                (OrphanKind::Release, app.to_string(), format!("{replicas}{image} of another app with this name"))
            }
            None => (OrphanKind::App, app.to_string(), format!("{replicas}{image} of an app that is not recorded")),
        };
        let nodes = all.iter().map(|replica| self.node_name(replica.node).into_owned()).collect();
        let subject = OrphanSubject::Replicas { all, newest, spec };
        Some(Orphan {
            id: format!("{}/{name}/{last_part}", kind.name()),
            kind,
            subject,
            nodes,
            description,
            expires: None,
        })
    }

    /// Returns `None` for a file that is a volume, or is about to become one or to be deleted.
    pub fn orphaned_file(&self, node: NodeId, held: &'a HeldVolume) -> Option<Orphan<'a>> {
        let (key, generation) = (&held.label.key, held.label.generation);
        let file = VolumeFile { key: key.clone(), node, generation };
        let record = self.model.volumes.get(key);
        let is_recorded = record.is_some_and(|record| {
            let own = self.recorded_file(key).or_else(|| self.file_to_activate(key, record));
            record.node == node && own.is_some_and(|own| own.label.generation == generation)
        });
        let running = self.model.operation_on(key).and_then(|running| running.transfer()?.volumes.get(key));
        if is_recorded
            || running.is_some_and(|next| next.file(key) == file)
            || self.state.volumes.is_being_deleted(&file)
            || self.is_abandoned(held)
        {
            return None;
        }
        let expires = self.model.replaced.get(&file).copied();
        let (kind, what) = match (record.map(|record| record.generation), held.state) {
            (Some(recorded), VolumeFileState::Active) if generation > recorded => {
                (OrphanKind::Move, "newer data than the cluster has recorded")
            }
            (_, _) if expires.is_some() => (OrphanKind::Replaced, "data that a move or a restore has replaced"),
            (_, VolumeFileState::Staged) => (OrphanKind::Volume, "data that a move or a restore has received"),
            (Some(recorded), _) if generation < recorded => {
                (OrphanKind::Replaced, "replaced data, which may have writes that the volume lacks")
            }
            (Some(_), VolumeFileState::SetAside) if record.is_some_and(|record| record.file(key) == file) => {
                (OrphanKind::Replaced, "the recorded data, which a later move or restore has replaced")
            }
            (Some(_), _) => (OrphanKind::Volume, "other data than the volume's"),
            (None, _) => (OrphanKind::Volume, "data of a volume that is not recorded"),
        };
        let name = self.node_name(node).into_owned();
        let id = format!("{}/{key}/{name}/{generation}", kind.name());
        let description = format!("{what}, {}", held.size);
        Some(Orphan { id, kind, subject: OrphanSubject::File(node, held), nodes: [name].into(), description, expires })
    }
}

fn orphaned_node(node: &UnknownNode) -> Orphan<'_> {
    Orphan {
        id: format!("node/{}/{}", node.name, node.id),
        kind: OrphanKind::Node,
        subject: OrphanSubject::Node(node),
        nodes: [node.name.clone()].into(),
        description: "a server that joined later; its replicas and volumes are listed once it is adopted".to_owned(),
        expires: None,
    }
}

/// A revision that has only its trial replica beside an earlier revision may not have passed.
fn newest_serving<'a>(all: &[&'a Replica]) -> Option<&'a Replica> {
    let newest = *all.iter().max_by_key(|replica| replica.revision)?;
    let is_on_trial = all.iter().all(|replica| replica.revision < newest.revision || replica.placement.is_for_trial());
    let earlier = all
        .iter()
        .copied()
        .filter(|replica| is_on_trial && replica.revision < newest.revision && !replica.was_never_ready());
    earlier.max_by_key(|replica| replica.revision).or(Some(newest))
}
