//! The JSON Schema of app files, printed by `bellows schema`. Each block's schema is defined beside its parser.

use schemars::{JsonSchema, Schema, SchemaGenerator};

/// Returns the schema of one document of an app file.
pub fn schema() -> Schema {
    schemars::schema_for!(super::app::schema::AppSchema)
}

pub const NAME: &str = "^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$";
pub const LABEL: &str = "^[A-Za-z0-9._/-]{1,63}$";
pub const DURATION: &str = "^([0-9]+(ms|s|m|min|h|d))+$";
const SIZE: &str = "^[0-9]+(\\.[0-9]+)?(B|[kKMGT]B?|[KMGT]iB?)?$";

/// A field that may be absent but not null. Needs `#[schemars(default)]` too, which makes it optional.
pub struct Optional<T>(std::marker::PhantomData<T>);

impl<T> Default for Optional<T> {
    fn default() -> Self {
        Self(std::marker::PhantomData)
    }
}

impl<T: JsonSchema> JsonSchema for Optional<T> {
    fn inline_schema() -> bool {
        T::inline_schema()
    }
    fn schema_name() -> std::borrow::Cow<'static, str> {
        T::schema_name()
    }
    fn schema_id() -> std::borrow::Cow<'static, str> {
        T::schema_id()
    }
    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        T::json_schema(generator)
    }
}

/// Text, a number or a boolean, used as written
#[derive(JsonSchema)]
#[schemars(untagged)]
#[allow(dead_code, reason = "only the derived schema is used")]
#[schemars(rename = "Scalar")]
pub enum ScalarSchema {
    Text(String),
    Number(f64),
    Boolean(bool),
}

/// A size in bytes
#[derive(JsonSchema)]
#[schemars(untagged)]
#[allow(dead_code, reason = "only the derived schema is used")]
#[schemars(rename = "Size")]
pub enum SizeSchema {
    Text(#[schemars(regex(pattern = SIZE))] String),
    Number(u64),
}
