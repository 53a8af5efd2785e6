//! Decides what each entry does to the tree, without touching the disk. Keeps the whole tree in memory (names, types and metadata of directories; no
//! content) and returns steps on paths without symbolic links. `write` performs them. When an image is only verified, nothing does.
//!
//! Paths can lead through symbolic links of the image, such as `/lib -> usr/lib` in most distributions. They are resolved as inside a container, and `..`
//! at the root stays there, so no path leaves the image.
//!
//! Whiteouts remove only what lower layers have, wherever they appear in their own layer. So each node knows its layer.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};

use super::entry::{AUFS_LINKS, EntryAction, EntryMetadata, LayerEntry, Name};
use super::limits::ImageLimits;
use super::refusal::EntryRule;

/// Symbolic links in one path, as in the kernel.
const MAX_HOPS: usize = 40;

/// Metadata of directories without an entry.
const IMPLIED: EntryMetadata = EntryMetadata { mode: 0o755, uid: 0, gid: 0, mtime: (0, 0), attributes: Vec::new() };

/// A path from the root without symbolic links: components joined by `/`. Empty for the root.
pub(super) type TreePath = Vec<u8>;

/// One change to the tree on disk. Steps must be performed in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum TreeStep {
    /// Removes a file or a whole directory.
    Remove(TreePath),
    /// Directories get their owner and mode at the end, see [`TreePlan::folders`].
    MakeFolder(TreePath),
    MakeFile(TreePath),
    MakeFifo(TreePath),
    MakeSymbolicLink {
        path: TreePath,
        target: Box<[u8]>,
    },
    MakeHardLink {
        path: TreePath,
        target: TreePath,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct NodeId(usize);

const ROOT: NodeId = NodeId(0);

struct TreeNode {
    parent: NodeId,
    name: Name,
    depth: usize,
    path_bytes: usize,
    layer: usize,
    /// The layer that last removed everything of lower layers from this directory. Doing it again costs nothing.
    cleared: usize,
    kind: NodeKind,
}

enum NodeKind {
    Folder { children: BTreeMap<Name, NodeId>, meta: Box<EntryMetadata> },
    SymbolicLink(Box<[u8]>),
    Other,
}

pub(super) struct TreePlan {
    nodes: Vec<TreeNode>,
    layer: usize,
    limits: ImageLimits,
    /// Nodes visited so far.
    work: Cell<u64>,
}

impl TreePlan {
    pub(super) fn new(limits: &ImageLimits) -> Self {
        let kind = NodeKind::Folder { children: BTreeMap::new(), meta: Box::new(IMPLIED) };
        let root =
            TreeNode { parent: ROOT, name: Name::default(), depth: 0, path_bytes: 0, layer: 0, cleared: 0, kind };
        Self { nodes: vec![root], layer: 0, limits: *limits, work: Cell::new(0) }
    }

    /// Makes everything planned so far belong to lower layers.
    pub(super) fn begin_layer(&mut self) {
        self.layer += 1;
    }

    /// Returns the directory of AUFS links if the layer has one. It is to be removed after the layer's last entry.
    pub(super) fn end_layer(&mut self) -> Option<TreePath> {
        let links = self.child(ROOT, AUFS_LINKS)?;
        self.detach(links);
        Some(AUFS_LINKS.to_vec())
    }

    /// Number of files ever created, including removed ones.
    pub(super) fn inodes(&self) -> u64 {
        self.nodes.len() as u64
    }

    /// Plans one entry.
    pub(super) fn add(&mut self, entry: &LayerEntry) -> Result<Vec<TreeStep>, EntryRule> {
        let mut steps = Vec::new();
        match (&entry.action, entry.path.split_last()) {
            (EntryAction::Skip(_), _) => {}
            (EntryAction::Opaque, _) => self.clear(&entry.path, &mut steps)?,
            (EntryAction::Folder, None) => self.describe(ROOT, &entry.meta),
            (_, None) => return Err(EntryRule::RootNotAFolder),
            (EntryAction::Whiteout, Some((name, parents))) => self.white_out(parents, name, &mut steps)?,
            (EntryAction::Folder, Some((name, parents))) => self.put_folder(parents, name, &entry.meta, &mut steps)?,
            (EntryAction::HardLink { target }, Some((name, parents))) => {
                self.put_hard_link(parents, name, target, &mut steps)?
            }
            (_, Some((name, parents))) => self.put(parents, name, &entry.action, &mut steps)?,
        }
        Ok(steps)
    }

    /// Returns all directories with their final metadata. Children come before their parents.
    pub(super) fn folders(&self) -> Vec<(TreePath, &EntryMetadata)> {
        let mut found = Vec::new();
        let mut open = vec![ROOT];
        while let Some(id) = open.pop() {
            if let NodeKind::Folder { children, meta } = &self.node(id).kind {
                found.push((self.path(id), &**meta));
                open.extend(children.values());
            }
        }
        found.reverse();
        found
    }

    /// Counts visited nodes, because symbolic links and whiteouts can make one small entry visit many.
    fn work(&self) -> Result<(), EntryRule> {
        self.work.set(self.work.get() + 1);
        match self.work.get() <= self.limits.tree_steps {
            true => Ok(()),
            false => Err(EntryRule::TooMuchWork { limit: self.limits.tree_steps }),
        }
    }

    fn node(&self, id: NodeId) -> &TreeNode {
        &self.nodes[id.0]
    }

    fn child(&self, folder: NodeId, name: &[u8]) -> Option<NodeId> {
        match &self.node(folder).kind {
            NodeKind::Folder { children, .. } => children.get(name).copied(),
            _ => None,
        }
    }

    fn path(&self, id: NodeId) -> TreePath {
        let mut names = Vec::new();
        let mut id = id;
        while id != ROOT {
            names.push(&*self.node(id).name);
            id = self.node(id).parent;
        }
        names.reverse();
        names.join(&b'/')
    }

    fn shown(&self, id: NodeId) -> String {
        self.path(id).escape_ascii().to_string()
    }

    /// Sets a directory's metadata and makes it belong to the current layer.
    fn describe(&mut self, folder: NodeId, with: &EntryMetadata) {
        let layer = self.layer;
        let node = &mut self.nodes[folder.0];
        node.layer = layer;
        if let NodeKind::Folder { meta, .. } = &mut node.kind {
            **meta = with.clone();
        }
    }

    fn insert(&mut self, folder: NodeId, name: &[u8], kind: NodeKind) -> Result<NodeId, EntryRule> {
        let parent = self.node(folder);
        let (depth, path_bytes) = (parent.depth + 1, parent.path_bytes + name.len() + 1);
        // Through symbolic links the real path can be longer than the entry's.
        if depth > self.limits.path_depth {
            return Err(EntryRule::TooDeep { found: depth, limit: self.limits.path_depth });
        }
        if path_bytes > self.limits.path_bytes {
            return Err(EntryRule::PathTooLong { found: path_bytes, limit: self.limits.path_bytes });
        }
        if self.inodes() >= self.limits.inodes {
            return Err(EntryRule::TooManyInodes { limit: self.limits.inodes });
        }
        let id = NodeId(self.nodes.len());
        self.nodes.push(TreeNode {
            parent: folder,
            name: name.into(),
            depth,
            path_bytes,
            layer: self.layer,
            cleared: self.layer,
            kind,
        });
        if let NodeKind::Folder { children, .. } = &mut self.nodes[folder.0].kind {
            children.insert(name.into(), id);
        }
        Ok(id)
    }

    fn make_folder(
        &mut self,
        parent: NodeId,
        name: &[u8],
        meta: EntryMetadata,
        steps: &mut Vec<TreeStep>,
    ) -> Result<NodeId, EntryRule> {
        let id = self.insert(parent, name, NodeKind::Folder { children: BTreeMap::new(), meta: Box::new(meta) })?;
        steps.push(TreeStep::MakeFolder(self.path(id)));
        Ok(id)
    }

    fn detach(&mut self, id: NodeId) {
        let TreeNode { parent, name, .. } = &self.nodes[id.0];
        let (parent, name) = (*parent, name.clone());
        if let NodeKind::Folder { children, .. } = &mut self.nodes[parent.0].kind {
            children.remove(&name);
        }
    }

    fn remove(&mut self, id: NodeId, steps: &mut Vec<TreeStep>) {
        steps.push(TreeStep::Remove(self.path(id)));
        self.detach(id);
    }

    /// Returns the directory at a path, creating missing ones.
    fn enter(&mut self, names: &[Name], steps: &mut Vec<TreeStep>) -> Result<NodeId, EntryRule> {
        let mut walk = PathWalk::new(names);
        while let Some(name) = walk.next_name() {
            match self.advance(&mut walk, &name)? {
                Some(()) => {}
                None => walk.at = self.make_folder(walk.at, &name, IMPLIED, steps)?,
            }
        }
        Ok(walk.at)
    }

    /// Returns the directory at a path, or `None` if it does not exist.
    fn find(&self, names: &[Name]) -> Result<Option<NodeId>, EntryRule> {
        let mut walk = PathWalk::new(names);
        while let Some(name) = walk.next_name() {
            if self.advance(&mut walk, &name)?.is_none() {
                return Ok(None);
            }
        }
        Ok(Some(walk.at))
    }

    /// Follows one component. Returns `None` if it does not exist.
    fn advance(&self, walk: &mut PathWalk, name: &[u8]) -> Result<Option<()>, EntryRule> {
        self.work()?;
        if name == b".." {
            walk.at = self.node(walk.at).parent; // The root is its own parent.
            return Ok(Some(()));
        }
        let Some(id) = self.child(walk.at, name) else { return Ok(None) };
        match &self.node(id).kind {
            NodeKind::Folder { .. } => walk.at = id,
            NodeKind::SymbolicLink(target) => walk.follow(target)?,
            NodeKind::Other => return Err(EntryRule::ParentNotAFolder { through: self.shown(id) }),
        }
        Ok(Some(()))
    }

    fn put_folder(
        &mut self,
        parents: &[Name],
        name: &[u8],
        meta: &EntryMetadata,
        steps: &mut Vec<TreeStep>,
    ) -> Result<(), EntryRule> {
        let parent = self.enter(parents, steps)?;
        if let Some(id) = self.child(parent, name) {
            if matches!(self.node(id).kind, NodeKind::Folder { .. }) {
                self.describe(id, meta);
                return Ok(());
            }
            self.remove(id, steps);
        }
        self.make_folder(parent, name, meta.clone(), steps).map(|_| ())
    }

    fn put(
        &mut self,
        parents: &[Name],
        name: &[u8],
        action: &EntryAction,
        steps: &mut Vec<TreeStep>,
    ) -> Result<(), EntryRule> {
        let parent = self.enter(parents, steps)?;
        let kind = match action {
            EntryAction::SymbolicLink { target } => NodeKind::SymbolicLink(target.clone()),
            _ => NodeKind::Other,
        };
        if let Some(id) = self.child(parent, name) {
            self.remove(id, steps);
        }
        let id = self.insert(parent, name, kind)?;
        let path = self.path(id);
        steps.push(match action {
            EntryAction::SymbolicLink { target } => TreeStep::MakeSymbolicLink { path, target: target.clone() },
            EntryAction::Fifo => TreeStep::MakeFifo(path),
            _ => TreeStep::MakeFile(path),
        });
        Ok(())
    }

    fn put_hard_link(
        &mut self,
        parents: &[Name],
        name: &[u8],
        target: &[Name],
        steps: &mut Vec<TreeStep>,
    ) -> Result<(), EntryRule> {
        let parent = self.enter(parents, steps)?;
        let existing = self.child(parent, name);
        if existing.is_some() && existing == self.link_target(target)? {
            return Ok(()); // The entry links the file to itself.
        }
        if let Some(id) = existing {
            self.remove(id, steps);
        }
        // Look it up again: it may have been inside what was just removed.
        let shown = || target.join(&b'/').escape_ascii().to_string();
        let found = self.link_target(target)?.ok_or_else(|| EntryRule::HardLinkToNothing { target: shown() })?;
        let kind = match &self.node(found).kind {
            NodeKind::Folder { .. } => return Err(EntryRule::HardLinkToFolder { target: shown() }),
            NodeKind::SymbolicLink(to) => NodeKind::SymbolicLink(to.clone()),
            NodeKind::Other => NodeKind::Other,
        };
        let id = self.insert(parent, name, kind)?;
        steps.push(TreeStep::MakeHardLink { path: self.path(id), target: self.path(found) });
        Ok(())
    }

    /// Resolves symbolic links in the target's parent directories, but not in its last component.
    fn link_target(&self, target: &[Name]) -> Result<Option<NodeId>, EntryRule> {
        let Some((name, parents)) = target.split_last() else { return Ok(None) };
        Ok(self.find(parents)?.and_then(|folder| self.child(folder, name)))
    }

    fn white_out(&mut self, parents: &[Name], name: &[u8], steps: &mut Vec<TreeStep>) -> Result<(), EntryRule> {
        match self.find_to_remove(parents)?.and_then(|folder| self.child(folder, name)) {
            Some(id) => self.prune(id, steps),
            None => Ok(()),
        }
    }

    fn clear(&mut self, folder: &[Name], steps: &mut Vec<TreeStep>) -> Result<(), EntryRule> {
        match self.find_to_remove(folder)? {
            Some(id) => self.prune_children(id, steps),
            None => Ok(()),
        }
    }

    /// Returns `None` also if a parent is not a directory.
    fn find_to_remove(&self, names: &[Name]) -> Result<Option<NodeId>, EntryRule> {
        match self.find(names) {
            Err(EntryRule::ParentNotAFolder { .. }) => Ok(None),
            found => found,
        }
    }

    /// Removes what belongs to lower layers and keeps what belongs to the current one, with its parent directories. `ImageLimits::path_depth` bounds the
    /// recursion.
    fn prune(&mut self, id: NodeId, steps: &mut Vec<TreeStep>) -> Result<(), EntryRule> {
        if !self.has_own(id)? {
            self.remove(id, steps);
            return Ok(());
        }
        if self.node(id).layer != self.layer {
            self.describe(id, &IMPLIED); // The old directory is removed; a new one contains what is kept.
        }
        self.prune_children(id, steps)
    }

    fn prune_children(&mut self, id: NodeId, steps: &mut Vec<TreeStep>) -> Result<(), EntryRule> {
        let node = self.node(id);
        if node.cleared == self.layer {
            return Ok(());
        }
        let NodeKind::Folder { children, .. } = &node.kind else { return Ok(()) };
        for child in children.values().copied().collect::<Vec<_>>() {
            self.prune(child, steps)?;
        }
        self.nodes[id.0].cleared = self.layer;
        Ok(())
    }

    /// Returns whether the node or anything below it belongs to the current layer.
    fn has_own(&self, id: NodeId) -> Result<bool, EntryRule> {
        self.work()?;
        let node = self.node(id);
        let NodeKind::Folder { children, .. } = &node.kind else { return Ok(node.layer == self.layer) };
        if node.layer == self.layer {
            return Ok(true);
        }
        for child in children.values() {
            if self.has_own(*child)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Resolution of one path.
struct PathWalk {
    at: NodeId,
    todo: VecDeque<Name>,
    hops: usize,
}

impl PathWalk {
    fn new(names: &[Name]) -> Self {
        Self { at: ROOT, todo: names.iter().cloned().collect(), hops: 0 }
    }

    fn next_name(&mut self) -> Option<Name> {
        self.todo.pop_front()
    }

    fn follow(&mut self, target: &[u8]) -> Result<(), EntryRule> {
        self.hops += 1;
        if self.hops > MAX_HOPS {
            return Err(EntryRule::LinkLoop);
        }
        if target.starts_with(b"/") {
            self.at = ROOT;
        }
        let names = target.split(|b| *b == b'/').filter(|name| !name.is_empty() && *name != b".");
        for name in names.rev() {
            self.todo.push_front(name.into());
        }
        Ok(())
    }
}
