//! YAML values that know their file, line and key. They hold Compose files, and the app documents that are made from them.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};
use std::rc::Rc;

use serde_json::Value;

use crate::block::{Problem, closest, join};
use crate::yaml::{Position, YamlNode, YamlValue, shorten};

pub type Variables = BTreeMap<String, String>;
pub type ComposeResult<T = ()> = Result<T, Problem>;
pub const EXTENSION: &str = "x-bellows";

/// A file, and what its paths and variables refer to.
pub struct FileScope {
    pub name: String,
    /// Absolute.
    pub folder: PathBuf,
    pub variables: Rc<Variables>,
}

#[derive(Clone)]
pub struct Tree {
    pub file: Rc<FileScope>,
    pub position: Position,
    /// For example `services.web.ports[0]`.
    pub key: Rc<str>,
    pub tag: Option<MergeTag>,
    pub value: TreeValue,
}

#[derive(Clone, Copy, PartialEq)]
pub enum MergeTag {
    Reset,
    Override,
}

#[derive(Clone)]
pub enum TreeValue {
    Null,
    /// A number or boolean, as written.
    Plain(String),
    Text(String),
    List(Vec<Tree>),
    Map(Vec<(String, Tree)>),
}

impl Tree {
    /// Returns an empty mapping at the start of a file.
    pub fn root(file: FileScope) -> Self {
        let position = Position { line: 1, column: 1 };
        Self { file: Rc::new(file), position, key: "".into(), tag: None, value: TreeValue::Map(Vec::new()) }
    }

    /// Returns `node` at this place. A field gets the position of its name.
    pub fn with_yaml(&self, node: YamlNode) -> ComposeResult<Self> {
        let child = |position, key: String| Self { position, key: key.into(), ..self.with(TreeValue::Null) };
        let item =
            |(index, item): (usize, YamlNode)| child(item.position, format!("{}[{index}]", self.key)).with_yaml(item);
        let field = |(key, value): (YamlNode, YamlNode)| match key.value {
            YamlValue::Text(name) | YamlValue::Plain(name) => {
                child(key.position, join(&self.key, &shorten(&name))).with_yaml(value).map(|value| (name, value))
            }
            _ => self.refuse("has a key that is not a name; put it in quotes"),
        };
        let value = match node.value {
            YamlValue::Null => TreeValue::Null,
            YamlValue::Plain(text) => TreeValue::Plain(text),
            YamlValue::Text(text) => TreeValue::Text(text),
            YamlValue::List(items) => {
                TreeValue::List(items.into_iter().enumerate().map(item).collect::<ComposeResult<_>>()?)
            }
            YamlValue::Map(fields) => TreeValue::Map(fields.into_iter().map(field).collect::<ComposeResult<_>>()?),
        };
        let tag = match node.tag.as_deref().and_then(|tag| tag.strip_prefix('!')) {
            Some("reset") => Some(MergeTag::Reset),
            Some("override") => Some(MergeTag::Override),
            Some(_) => return self.refuse("has an unknown tag; use !reset or !override, or put the value in quotes"),
            None => None,
        };
        Ok(Self { tag, ..self.with(value) })
    }

    /// Returns another value at this place.
    pub fn with(&self, value: TreeValue) -> Self {
        Self { file: self.file.clone(), position: self.position, key: self.key.clone(), tag: None, value }
    }

    /// As [`Self::with`], for a Rust value.
    pub fn holding(&self, value: impl Into<Value>) -> Self {
        self.with(match value.into() {
            Value::Null => TreeValue::Null,
            Value::String(text) => TreeValue::Text(text),
            Value::Array(items) => TreeValue::List(items.into_iter().map(|item| self.holding(item)).collect()),
            Value::Object(fields) => {
                let present = fields.into_iter().filter(|(_, value)| !value.is_null());
                TreeValue::Map(present.map(|(name, value)| (name, self.holding(value))).collect())
            }
            plain => TreeValue::Plain(plain.to_string()),
        })
    }

    pub fn empty_map(&self) -> Self {
        self.with(TreeValue::Map(Vec::new()))
    }

    pub fn problem(&self, message: impl AsRef<str>) -> Problem {
        let separator = if self.key.is_empty() { "" } else { ": " };
        Problem {
            file: self.file.name.clone(),
            line: self.position.line,
            column: self.position.column,
            field: self.key.to_string(),
            message: format!("{}{separator}{}", self.key, message.as_ref()),
        }
    }

    pub fn refuse<T>(&self, message: impl AsRef<str>) -> ComposeResult<T> {
        Err(self.problem(message))
    }

    pub fn expected(&self, expected: &str) -> Problem {
        let found = match &self.value {
            TreeValue::Null => "nothing".to_owned(),
            TreeValue::Plain(text) | TreeValue::Text(text) => format!("\"{}\"", shorten(text)),
            TreeValue::List(_) => "a list".to_owned(),
            TreeValue::Map(_) => "a block of fields".to_owned(),
        };
        self.problem(format!("expected {expected}, found {found}"))
    }

    pub fn unknown(&self, kind: &str, name: &str, known: &[&str]) -> Problem {
        let advice = match closest(name, known) {
            Some(similar) => format!("did you mean \"{similar}\"?"),
            None if known.is_empty() => "none is declared".to_owned(),
            None if known.len() > 30 => "remove it".to_owned(),
            None => format!("use one of: {}", known.join(", ")),
        };
        self.problem(format!("unknown {kind} \"{}\"; {advice}", shorten(name)))
    }

    /// Refuses other keys than the words of `known`. Extensions of other tools are allowed everywhere.
    pub fn check_keys(&self, known: &str) -> ComposeResult {
        let known: Vec<&str> = known.split_whitespace().collect();
        match self.map()?.iter().find(|(name, _)| !known.contains(&&**name) && !is_foreign_extension(name)) {
            Some((name, value)) if name == EXTENSION => value.refuse("has no meaning here; move it into a service"),
            Some((name, value)) => Err(value.unknown("key", name, &known)),
            None => Ok(()),
        }
    }

    pub fn is_null(&self) -> bool {
        matches!(self.value, TreeValue::Null)
    }

    pub fn scalar(&self) -> Option<&str> {
        if let TreeValue::Plain(text) | TreeValue::Text(text) = &self.value { Some(text) } else { None }
    }

    pub fn text(&self) -> ComposeResult<&str> {
        self.scalar().ok_or_else(|| self.expected("text"))
    }

    pub fn list(&self) -> ComposeResult<&[Self]> {
        match &self.value {
            TreeValue::List(_) | TreeValue::Null => Ok(self.items()),
            _ => Err(self.expected("a list")),
        }
    }

    pub fn map(&self) -> ComposeResult<&[(String, Self)]> {
        match &self.value {
            TreeValue::Map(_) | TreeValue::Null => Ok(self.fields()),
            _ => Err(self.expected("a block of fields")),
        }
    }

    /// Returns the items of a list. Any other value counts as a list of one.
    pub fn items(&self) -> &[Self] {
        match &self.value {
            TreeValue::List(items) => items,
            TreeValue::Null => &[],
            _ => std::slice::from_ref(self),
        }
    }

    pub fn fields(&self) -> &[(String, Self)] {
        if let TreeValue::Map(fields) = &self.value { fields } else { &[] }
    }

    pub fn names(&self) -> Vec<&str> {
        self.fields().iter().map(|(name, _)| name.as_str()).collect()
    }

    /// Returns a field, also an empty one.
    pub fn field(&self, name: &str) -> Option<&Self> {
        self.fields().iter().find(|(key, _)| key == name).map(|(_, value)| value)
    }

    /// Returns the value at a path such as `deploy.replicas`, unless it is empty.
    pub fn get(&self, path: &str) -> Option<&Self> {
        path.split('.').try_fold(self, Self::field).filter(|value| !value.is_null())
    }

    pub fn has(&self, path: &str) -> bool {
        self.get(path).is_some()
    }

    pub fn require(&self, name: &str) -> ComposeResult<&Self> {
        self.get(name).ok_or_else(|| self.problem(format!("needs `{name}`")))
    }

    pub fn read<'t, T>(
        &'t self,
        path: &str,
        read: impl FnOnce(&'t Self) -> ComposeResult<T>,
    ) -> ComposeResult<Option<T>> {
        self.get(path).map(read).transpose()
    }

    pub fn scalar_at(&self, path: &str) -> Option<&str> {
        self.get(path)?.scalar()
    }

    pub fn items_at(&self, path: &str) -> &[Self] {
        self.get(path).map_or(&[], Self::items)
    }

    pub fn fields_at(&self, path: &str) -> &[(String, Self)] {
        self.get(path).map_or(&[], Self::fields)
    }

    pub fn field_mut(&mut self, name: &str) -> Option<&mut Self> {
        let TreeValue::Map(fields) = &mut self.value else { return None };
        fields.iter_mut().find(|(key, _)| key == name).map(|(_, value)| value)
    }

    pub fn get_mut(&mut self, path: &str) -> Option<&mut Self> {
        path.split('.').try_fold(self, Self::field_mut)
    }

    pub fn children_mut(&mut self) -> Vec<&mut Self> {
        match &mut self.value {
            TreeValue::List(items) => items.iter_mut().collect(),
            TreeValue::Map(fields) => fields.iter_mut().map(|(_, value)| value).collect(),
            _ => Vec::new(),
        }
    }

    pub fn children_at(&mut self, path: &str) -> Vec<&mut Self> {
        self.get_mut(path).map(Self::children_mut).unwrap_or_default()
    }

    /// Returns this value and all values in it.
    pub fn descendants(&self) -> Vec<&Self> {
        let items = if let TreeValue::List(items) = &self.value { &items[..] } else { &[] };
        let children = items.iter().chain(self.fields().iter().map(|(_, value)| value));
        std::iter::once(self).chain(children.flat_map(Self::descendants)).collect()
    }

    /// Sets a field. A value that is not a mapping stays as it is, so that its reader reports it.
    pub fn insert(&mut self, name: &str, value: Self) {
        if let Some(existing) = self.field_mut(name) {
            *existing = value;
        } else if let TreeValue::Map(fields) = &mut self.value {
            fields.push((name.to_owned(), value));
        } else if self.is_null() {
            self.value = TreeValue::Map(vec![(name.to_owned(), value)]);
        }
    }

    pub fn remove(&mut self, name: &str) -> Option<Self> {
        let TreeValue::Map(fields) = &mut self.value else { return None };
        let index = fields.iter().position(|(key, _)| key == name)?;
        Some(fields.remove(index).1)
    }

    /// Sets the value at a path, and adds the mappings on the way.
    pub fn set(&mut self, path: &str, value: Self) {
        let Some((first, rest)) = path.split_once('.') else { return self.insert(path, value) };
        let mut inner = self.remove(first).unwrap_or_else(|| value.empty_map());
        inner.set(rest, value);
        self.insert(first, inner);
    }

    pub fn set_default(&mut self, path: &str, value: impl Into<Value>) {
        if !self.has(path) {
            self.set(path, self.holding(value));
        }
    }

    /// Adds to the list at a path, unless it has the same item.
    pub fn push(&mut self, path: &str, item: Self) {
        match self.get_mut(path).map(|list| &mut list.value) {
            Some(TreeValue::List(items)) if items.contains(&item) => {}
            Some(TreeValue::List(items)) => items.push(item),
            _ => self.set(path, item.with(TreeValue::List(vec![item.clone()]))),
        }
    }

    /// Returns the absolute path that this value names.
    pub fn path(&self) -> ComposeResult<PathBuf> {
        let written = Path::new(self.text()?);
        match (written.strip_prefix("~"), self.file.variables.get("HOME")) {
            (Ok(rest), Some(home)) => Ok(resolve(Path::new(home), rest)),
            (Ok(_), None) => self.refuse("begins with ~, but HOME is not set; write the whole path"),
            (Err(_), _) => Ok(resolve(&self.file.folder, written)),
        }
    }
}

/// Compares the values, wherever they are written.
impl PartialEq for Tree {
    fn eq(&self, other: &Self) -> bool {
        match (&self.value, &other.value) {
            (TreeValue::List(first), TreeValue::List(second)) => first == second,
            (TreeValue::Map(first), TreeValue::Map(second)) => first == second,
            (TreeValue::Null, TreeValue::Null) => true,
            _ => self.scalar().is_some() && self.scalar() == other.scalar(),
        }
    }
}

/// A misspelled `x-bellows` is not another tool's.
pub fn is_foreign_extension(name: &str) -> bool {
    name.starts_with("x-") && strsim::damerau_levenshtein(&name.to_lowercase(), EXTENSION) > 1
}

/// Joins two paths, and removes `.` and `..` without asking the file system.
pub fn resolve(folder: &Path, path: &Path) -> PathBuf {
    let mut resolved = PathBuf::new();
    for part in folder.join(path).components() {
        if part == Component::ParentDir {
            resolved.pop();
        } else {
            resolved.push(part);
        }
    }
    resolved
}

/// Returns a path relative to `folder` if it lies within it.
pub fn shown_path(path: &Path, folder: &Path) -> String {
    if path == folder { ".".to_owned() } else { path.strip_prefix(folder).unwrap_or(path).display().to_string() }
}
