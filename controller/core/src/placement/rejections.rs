//! Explains unplaced replicas: which filter rejected which nodes, and what would help.

use super::classes::take_class;
use super::filters::{PlacementRequest, rejection};
use super::layers::node_with_files;
use super::measured::placed_spec;
use super::spread::SpreadState;
use crate::context::ClusterView;
use crate::ids::AppId;
use crate::model::Revision;
use crate::own_layer::{current_record, describe_files};
use crate::state::classes::{ClassCache, EquivalenceClass};
use crate::state::rejections::{Filter, RejectedNodes, Rejections};
use bellows_types::Architecture;
use bellows_types::app::{AppSpec, Constraint, ConstraintOperator};
use bellows_types::reason::count;

/// Nodes named per filter.
const MAX_NAMED: usize = 3;

impl Rejections {
    /// Returns why no node takes a replica of this revision. Asks every node, unless a sample confirms `earlier`,
    /// or the answers that another app of its class has just got.
    pub fn find(
        view: &ClusterView<'_>,
        classes: &mut ClassCache,
        app: AppId,
        revision: &Revision,
        trial: bool,
        earlier: Option<Self>,
    ) -> Self {
        let spec = &*placed_spec(view, app, revision);
        let mut class = take_class(classes, view, (app, spec), false);
        let spread = SpreadState::of(view, app, spec, &class.class, false);
        let is_memory_measured = spec.resources() != revision.spec.resources();
        let request = PlacementRequest { is_memory_measured, ..PlacementRequest::new(view, app, spec, spread, trial) };
        let holds = |known: &Self| known.holds_for_named_nodes(view, &request, &class.class);
        let recent = class.class.rejections.as_ref().filter(|(at, _)| view.now < *at + view.limits.tick);
        let shared = || recent.map(|(_, known)| known).filter(|known| known.applies_to(&request) && holds(known));
        let rejections = earlier.filter(holds).or_else(|| shared().cloned()).unwrap_or_else(|| {
            let collected = Self::collect(view, &request, &class.class);
            class.class.rejections = Some((view.now, collected.clone()));
            collected
        });
        class.put_back(classes);
        rejections
    }

    /// Returns whether the same causes keep out a replica of another app of the class.
    fn applies_to(&self, request: &PlacementRequest<'_>) -> bool {
        let size = request.spec.resources();
        let applies = |(filter, rejected): (&Filter, &RejectedNodes)| match filter {
            Filter::Cpu => size.cpu > rejected.free.cpu,
            Filter::Memory => size.memory > rejected.free.memory,
            Filter::Booked => !size.fits(&rejected.free),
            _ => *filter <= Filter::DiskFull,
        };
        request.delayed_wakes.is_empty() && self.0.iter().all(applies)
    }

    /// Its cost does not grow with the cluster. Each unplaced app is tried again every second.
    fn holds_for_named_nodes(
        &self,
        view: &ClusterView<'_>,
        request: &PlacementRequest<'_>,
        class: &EquivalenceClass,
    ) -> bool {
        let holds = |(filter, rejected): (&Filter, &RejectedNodes)| {
            rejected.is_memory_measured == request.is_memory_measured
                && rejected.named.iter().all(|node| {
                    rejection(view, *node, request, class) == Some(*filter) && view.free_on(*node).fits(&rejected.free)
                })
        };
        self.nodes() as usize == view.state.node_count() && self.0.iter().all(holds)
    }

    /// Asks every node. The class must be up to date.
    fn collect(view: &ClusterView<'_>, request: &PlacementRequest<'_>, class: &EquivalenceClass) -> Self {
        let mut found = Self::default();
        for (node, status) in view.state.nodes() {
            let Some(filter) = rejection(view, node, request, class) else {
                continue;
            };
            let rejected = found.0.entry(filter).or_default();
            rejected.count += 1;
            rejected.is_memory_measured = request.is_memory_measured;
            rejected.free = rejected.free.max(status.free());
            rejected.capacity = rejected.capacity.max(status.facts.capacity);
            if rejected.named.len() < MAX_NAMED {
                rejected.named.push(node);
            }
        }
        found
    }

    pub fn nodes(&self) -> u32 {
        self.0.values().map(|rejected| rejected.count).sum()
    }

    /// Returns one sentence for events and tables.
    pub fn summary(&self, view: &ClusterView<'_>, app: AppId, spec: &AppSpec, missing: u32) -> String {
        let replicas = count(missing, "replica", "replicas");
        if self.nodes() == 0 {
            return format!("cannot place {replicas}: the cluster has no nodes. Start one with `bellows agent`");
        }
        let causes: Vec<String> = self
            .0
            .iter()
            .map(|(filter, rejected)| format!("{} {}", rejected.count, rejected.cause(*filter, spec)))
            .collect();
        let main_cause = self.0.iter().max_by_key(|(filter, rejected)| {
            (matches!(filter, Filter::DiskFull | Filter::NoRoomForFiles), rejected.count)
        });
        let remedy = main_cause.map_or("", |(filter, rejected)| short_remedy(*filter, rejected.is_memory_measured));
        let is_full = [Filter::Cpu, Filter::Memory].iter().any(|filter| self.0.contains_key(filter));
        let remedy = match is_full && !spec.volumes().is_empty() {
            _ if view.state.bookings.of_app(app).any(|(_, booking)| !booking.sources.is_empty()) => {
                "Replicas that free capacity for it are finishing their work"
            }
            true => "Stop other replicas on the node of its volumes, lower `resources`, or run `bellows volume move`",
            false => remedy,
        };
        if let Some(home) = node_with_files(view, app, spec).filter(|home| view.is_gone(*home)) {
            let home = view.node_name(home);
            let files = describe_files(current_record(view, app));
            return format!(
                "it waits for {home}, which is lost and {files}. To start without them, run `bellows node rm {home}`"
            );
        }
        let nodes = count(self.nodes(), "node", "nodes");
        format!("cannot place {replicas} on {nodes}: {}. {remedy}", causes.join(", "))
    }

    /// Returns one line per filter, with node names and the remedy.
    pub fn facts(&self, view: &ClusterView<'_>, spec: &AppSpec) -> Vec<String> {
        let line = |(filter, rejected): (&Filter, &RejectedNodes)| {
            let (nodes, names) = (count(rejected.count, "node", "nodes"), rejected.names(view));
            let (cause, remedy) = (rejected.cause(*filter, spec), rejected.remedy(*filter, spec, view));
            format!("{nodes} ({names}) {cause}: {remedy}")
        };
        self.0.iter().map(line).collect()
    }
}

impl RejectedNodes {
    fn names(&self, view: &ClusterView<'_>) -> String {
        let names: Vec<_> = self.named.iter().map(|node| view.node_name(*node)).collect();
        match self.count as usize - self.named.len() {
            0 => names.join(", "),
            others => format!("{} and {others} more", names.join(", ")),
        }
    }

    fn cause(&self, filter: Filter, spec: &AppSpec) -> String {
        let requested = spec.resources();
        let label = spec.spread.as_ref().map_or("", |spread| &spread.by);
        match filter {
            Filter::NoFiles => "without the files of its last replica".to_owned(),
            Filter::NoVolume => "without the app's volumes".to_owned(),
            Filter::Architecture(architecture) => {
                format!("with the architecture {architecture}, which image {} lacks", spec.template.main.image)
            }
            Filter::OutdatedAgent => "with an outdated agent".to_owned(),
            Filter::DiskFull => "with a full disk".to_owned(),
            Filter::NoRoomForFiles => "with too little disk space for the service's files".to_owned(),
            Filter::Cordoned => "cordoned".to_owned(),
            Filter::Draining => "draining".to_owned(),
            Filter::NotUp => "not connected".to_owned(),
            Filter::Constraint(at) => spec.constraints.get(at).map_or_else(String::new, unmet),
            Filter::Booked => "whose capacity is reserved for another app".to_owned(),
            Filter::DelayedWake => "where its standby replica waits for capacity to wake".to_owned(),
            Filter::Cpu => format!("with too little CPU ({} requested, at most {} free)", requested.cpu, self.free.cpu),
            Filter::Memory => {
                let source = if self.is_memory_measured { "expected from measurements" } else { "requested" };
                format!("with too little memory ({} {source}, at most {} free)", requested.memory, self.free.memory)
            }
            Filter::MaxPerNode => {
                let most = count(spec.max_per_node.unwrap_or(0), "replica", "replicas");
                format!("with {most} already, the limit of `max_per_node`")
            }
            Filter::NoSpreadLabel => format!("without the label \"{label}\" of the spread"),
            Filter::Spread => {
                format!("where one more replica would exceed the spread over \"{label}\"")
            }
            Filter::RejectedRecently => "that just rejected a replica for lack of capacity".to_owned(),
        }
    }

    fn remedy(&self, filter: Filter, spec: &AppSpec, view: &ClusterView<'_>) -> String {
        let first = self.named.first().map(|node| view.node_name(*node)).unwrap_or_default();
        let others = if self.count > 1 { ", and the same for the others" } else { "" };
        match filter {
            Filter::NoFiles => {
                "`bellows cordon` their node to move them. If it is gone for good, `bellows node rm` gives them up"
                    .to_owned()
            }
            Filter::NoVolume => "`bellows volume move` moves them while their node runs".to_owned(),
            Filter::Architecture(architecture) => format!(
                "provide the image for linux/{architecture} too, and run `bellows apply` with `--pull` or `--build`; or add an {} node",
                Architecture::list(spec.template.main.image_manifests.architectures())
            ),
            Filter::OutdatedAgent => format!("upgrade the agent of {first}{others}"),
            Filter::DiskFull | Filter::NoRoomForFiles => {
                format!("free space on the disk of the agent's state folder on {first}{others}")
            }
            Filter::Cordoned => format!("run `bellows uncordon {first}`{others}"),
            Filter::Draining => format!("run `bellows uncordon {first}` to cancel the drain{others}"),
            Filter::NotUp => {
                format!("check that the server and its agent run (`bellows explain {first}`)")
            }
            Filter::Constraint(at) => spec.constraints.get(at).map_or_else(String::new, constraint_remedy),
            Filter::DelayedWake => format!(
                "a wake needs the memory that the replica had while awake; stop replicas there (`bellows explain {first}`), or add a node"
            ),
            Filter::Cpu => {
                let (requested, free) = (spec.resources().cpu, self.free.cpu);
                room_remedy("resources.cpu", "CPU", requested > self.capacity.cpu, (requested, free, self.capacity.cpu))
            }
            Filter::Memory if self.is_memory_measured => format!(
                "stop replicas there, add a node with {} of free memory, or set a lower `resources.memory_limit` if the app needs less now",
                spec.resources().memory
            ),
            Filter::Memory => {
                let (requested, free, capacity) = (spec.resources().memory, self.free.memory, self.capacity.memory);
                room_remedy("resources.memory", "memory", requested > capacity, (requested, free, capacity))
            }
            Filter::Booked => format!(
                "wait until that app has started (see `bellows explain {first}`), add a node, or raise `priority`"
            ),
            Filter::MaxPerNode => "raise `max_per_node`, or add nodes".to_owned(),
            Filter::NoSpreadLabel => "start these agents with that label (`--label`), or change `spread.by`".to_owned(),
            Filter::Spread => {
                "free capacity in the other zones, raise `max_skew`, or set `when_full: relax`".to_owned()
            }
            Filter::RejectedRecently => "it is retried in a moment; `bellows nodes` shows exhausted limits".to_owned(),
        }
    }
}

fn room_remedy<T>(field: &str, resource: &str, never_fits: bool, (requested, free, capacity): (T, T, T)) -> String
where
    T: std::fmt::Display + Default + PartialEq,
{
    let lower = if free == T::default() { format!("lower `{field}`") } else { format!("lower `{field}` to {free}") };
    match never_fits {
        true => format!("{requested} exceeds the largest node ({capacity} in all): {lower}, or add larger nodes"),
        false => format!("stop replicas there, {lower}, or add a node with {requested} of free {resource}"),
    }
}

fn unmet(constraint: &Constraint) -> String {
    let (label, values) = (&constraint.label, constraint.values.join(", "));
    match constraint.operator {
        ConstraintOperator::In => format!("without {label} in [{values}]"),
        ConstraintOperator::NotIn => format!("with {label} in [{values}]"),
        ConstraintOperator::Exists => format!("without the label {label}"),
        ConstraintOperator::NotExists => format!("with the label {label}"),
    }
}

fn constraint_remedy(constraint: &Constraint) -> String {
    let label = &constraint.label;
    match constraint.operator {
        ConstraintOperator::In => {
            let value = constraint.values.first().map_or("", String::as_str);
            format!("start an agent with `--label {label}={value}`, or change the constraint")
        }
        ConstraintOperator::Exists => {
            format!("start an agent with `--label {label}=...`, or remove the constraint")
        }
        ConstraintOperator::NotIn | ConstraintOperator::NotExists => {
            format!("add a node without that label, or remove the constraint on {label}")
        }
    }
}

fn short_remedy(filter: Filter, is_memory_measured: bool) -> &'static str {
    match filter {
        Filter::NoFiles => "Stop other replicas on the node that has the service's files",
        Filter::NoVolume => "Check the node that `bellows volume ls` shows",
        Filter::Architecture(_) => "Provide the image for that architecture too, or add a node of the image's",
        Filter::OutdatedAgent => "Upgrade the agents",
        Filter::DiskFull | Filter::NoRoomForFiles => "Free disk space there, for example with `bellows image prune`",
        Filter::Cordoned | Filter::Draining => "Run `bellows uncordon NODE`",
        Filter::NotUp => "Check the servers that `bellows nodes` shows as not connected",
        Filter::Constraint(_) => "Add a node with that label, or change the constraint",
        Filter::DelayedWake | Filter::Booked => "Add a node, or stop other replicas",
        Filter::Cpu => "Add a node, or lower `resources.cpu` or the number of replicas",
        Filter::Memory if is_memory_measured => {
            "The app uses more than `resources.memory`. Add a node, or stop other replicas"
        }
        Filter::Memory => "Add a node, or lower `resources.memory` or the number of replicas",
        Filter::MaxPerNode => "Add nodes, or raise `max_per_node`",
        Filter::NoSpreadLabel | Filter::Spread => {
            "Free capacity in the other zones, raise `max_skew`, or set `when_full: relax`"
        }
        Filter::RejectedRecently => "It is retried in a moment",
    }
}
