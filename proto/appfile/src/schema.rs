//! Assembles the JSON Schema from the schemas of single values.

use std::cell::LazyCell;
use std::rc::Rc;

use serde::{Serialize, Serializer};
use serde_json::{Map, Value, json};

const DEFINITIONS: &str = "$defs";

/// A JSON Schema. It is serialized with its most informative keywords first.
pub struct AppSchema(Value);

impl AppSchema {
    pub(crate) fn new(mut root: Value) -> Self {
        let mut definitions = Map::new();
        take_definitions(&mut root, &mut definitions);
        root["$schema"] = "https://json-schema.org/draft/2020-12/schema".into();
        root[DEFINITIONS] = definitions.into();
        Self(root)
    }
}

/// A schema that is assembled when it is first needed. The parser builds some formats again for each app, and needs no schema.
#[derive(Clone)]
pub struct LazySchema(Rc<LazyCell<Value, Box<dyn FnOnce() -> Value>>>);

impl LazySchema {
    pub fn new(assemble: impl FnOnce() -> Value + 'static) -> Self {
        Self(Rc::new(LazyCell::new(Box::new(assemble))))
    }

    pub fn get(&self) -> Value {
        Value::clone(&self.0)
    }

    pub fn map(self, change: impl FnOnce(Value) -> Value + 'static) -> Self {
        Self::new(move || change(self.get()))
    }
}

impl From<Value> for LazySchema {
    fn from(schema: Value) -> Self {
        Self::new(|| schema)
    }
}

/// Returns a reference to `schema`. The reference holds the definition until [`AppSchema::new`] moves it to the root.
pub fn definition(name: &str, description: &str, schema: Value) -> Value {
    let mut reference = json!({ "$ref": format!("#/{DEFINITIONS}/{name}") });
    reference[DEFINITIONS][name] = described(description, schema);
    reference
}

/// Adds the description unless it is empty.
pub fn described(description: &str, mut schema: Value) -> Value {
    if !description.is_empty() {
        schema["description"] = description.into();
    }
    schema
}

/// Returns one schema for each field, which requires that field. For `oneOf` and `anyOf`.
pub fn each_required(fields: &[&str]) -> Vec<Value> {
    fields.iter().map(|field| json!({ "required": [field] })).collect()
}

pub fn merge(mut schema: Value, keywords: Value) -> Value {
    for (keyword, value) in keywords.as_object().into_iter().flatten() {
        schema[keyword] = value.clone();
    }
    schema
}

fn take_definitions(schema: &mut Value, all: &mut Map<String, Value>) {
    match schema {
        Value::Array(items) => items.iter_mut().for_each(|item| take_definitions(item, all)),
        Value::Object(keywords) => {
            keywords.values_mut().for_each(|value| take_definitions(value, all));
            let Some(Value::Object(definitions)) = keywords.remove(DEFINITIONS) else { return };
            for (name, definition) in definitions {
                debug_assert!(all.get(&name).is_none_or(|known| *known == definition), "two schemas are named {name}");
                all.insert(name, definition);
            }
        }
        _ => {}
    }
}

impl Serialize for AppSchema {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Sorted(&self.0).serialize(serializer)
    }
}

struct Sorted<'v>(&'v Value);

impl Serialize for Sorted<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        const FIRST: [&str; 6] = ["$schema", "title", "description", "type", "format", "properties"];
        match self.0 {
            Value::Array(items) => serializer.collect_seq(items.iter().map(Sorted)),
            Value::Object(keywords) => {
                let mut keywords: Vec<_> =
                    keywords.iter().map(|(name, value)| (name.as_str(), Sorted(value))).collect();
                let rank = |name| FIRST.iter().position(|first| *first == name).unwrap_or(FIRST.len());
                keywords.sort_by_key(|(name, _)| (*name == DEFINITIONS, rank(*name), *name));
                serializer.collect_map(keywords)
            }
            other => other.serialize(serializer),
        }
    }
}
