//! The format of a block: a YAML mapping with known fields. Parser, printer and schema are derived from one list of these fields.

use std::rc::Rc;

use serde_json::{Value, json};

use super::block::{Block, Field, Problems};
use super::print::{self, BlockStyle};
use super::schema::{self, LazySchema};
use super::value_format::ValueFormat;

/// Reads or checks a part of a block. `None` rejects the block; the problem has been reported.
type Step<T> = dyn Fn(&mut T, &mut Block<'_>, &mut Problems<'_>) -> Option<()>;
/// Returns a field's format, which may depend on the fields before it.
type FormatOf<T, V> = dyn Fn(&T) -> Rc<ValueFormat<V>>;
type Getter<T, V> = dyn Fn(&mut T) -> Option<V>;
type Setter<T, V> = dyn Fn(&mut T, V);

/// Describes a block that is parsed to a `T`. Fields are read in the order in which they are added.
pub struct BlockFormat<T> {
    expected: String,
    steps: Vec<Box<Step<T>>>,
    final_rules: Vec<Box<Step<T>>>,
    fields: Vec<FieldOutput<T>>,
    style: BlockStyle,
    print_order: fn(&T) -> Vec<&'static str>,
}

/// What printer and schema need of a field.
struct FieldOutput<T> {
    name: &'static str,
    is_required: bool,
    print: Box<dyn Fn(&mut T) -> String>,
    schema: LazySchema,
}

impl<T: Clone + Default + 'static> BlockFormat<T> {
    /// `expected` completes the message "expected ..., found ..." for a value that is not a mapping.
    pub fn new(expected: impl Into<String>) -> Self {
        Self {
            expected: expected.into(),
            steps: Vec::new(),
            final_rules: Vec::new(),
            fields: Vec::new(),
            style: print::ONE_LINE,
            print_order: |_| Vec::new(),
        }
    }

    /// Starts a field whose value is stored at `place`. Without the field, the value is zero or empty; such a value is not printed.
    pub fn field<V: Clone + Default + PartialEq + 'static>(
        &mut self,
        name: &'static str,
        format: ValueFormat<V>,
        place: fn(&mut T) -> &mut V,
    ) -> NewField<'_, T, V> {
        let format = Rc::new(format);
        self.field_at(name, Rc::new(move |_| Rc::clone(&format)), place)
    }

    /// As [`Self::field`], for a format that depends on the fields before it. The schema is that for `T::default()`.
    pub fn dependent_field<V: Clone + Default + PartialEq + 'static>(
        &mut self,
        name: &'static str,
        format: fn(&T) -> ValueFormat<V>,
        place: fn(&mut T) -> &mut V,
    ) -> NewField<'_, T, V> {
        self.field_at(name, Rc::new(move |parsed| Rc::new(format(parsed))), place)
    }

    fn field_at<V: Clone + Default + PartialEq + 'static>(
        &mut self,
        name: &'static str,
        format: Rc<FormatOf<T, V>>,
        place: fn(&mut T) -> &mut V,
    ) -> NewField<'_, T, V> {
        let get = Box::new(move |parsed: &mut T| Some(place(parsed).clone()));
        let set = Box::new(move |parsed: &mut T, value| *place(parsed) = value);
        NewField::new(self, name, format, get, set).omit_zero()
    }

    /// Starts a field without a place of its own, such as a variant of an enum. It is printed if `get` returns a value.
    pub fn mapped_field<V: Clone + 'static>(
        &mut self,
        name: &'static str,
        format: ValueFormat<V>,
        get: impl Fn(&T) -> Option<V> + 'static,
        set: impl Fn(&mut T, V) + 'static,
    ) -> NewField<'_, T, V> {
        let format = Rc::new(format);
        self.dependent_mapped_field(name, move |_| Rc::clone(&format), get, set)
    }

    /// As [`Self::mapped_field`], with a format that depends on earlier fields.
    pub fn dependent_mapped_field<V: Clone + 'static>(
        &mut self,
        name: &'static str,
        format: impl Fn(&T) -> Rc<ValueFormat<V>> + 'static,
        get: impl Fn(&T) -> Option<V> + 'static,
        set: impl Fn(&mut T, V) + 'static,
    ) -> NewField<'_, T, V> {
        NewField::new(self, name, Rc::new(format), Box::new(move |parsed: &mut T| get(parsed)), Box::new(set))
    }

    /// Adds a nested block whose fields are stored in this block's `T`. Their defaults apply without the nested block too.
    /// `to_schema` completes its schema.
    pub fn group(&mut self, name: &'static str, group: Self, to_schema: impl FnOnce(Value) -> Value) {
        let schema = to_schema(group.schema()).into();
        let group = Rc::new(group);
        let printer = Rc::clone(&group);
        let print = Box::new(move |parsed: &mut T| printer.print(parsed));
        self.fields.push(FieldOutput { name, is_required: false, print, schema });
        self.steps.push(Box::new(move |parsed, block, problems| {
            let read = block.optional(name, problems, |field, problems| group.read(parsed, field, problems));
            read.or_else(|| group.read_block(parsed, &mut block.without_fields(), problems))
        }));
    }

    /// Returns the same block for a type that holds a `T` at `place`, so that fields outside `T` can be added.
    /// The print order must be set afterwards.
    pub fn inside<U: Clone + Default + 'static>(self, place: fn(&mut U) -> &mut T) -> BlockFormat<U> {
        let outer_step = |step: Box<Step<T>>| -> Box<Step<U>> {
            Box::new(move |parsed, block, problems| step(place(parsed), block, problems))
        };
        let outer_field = |FieldOutput::<T> { name, is_required, print, schema }| {
            let print = Box::new(move |parsed: &mut U| print(place(parsed)));
            FieldOutput { name, is_required, print, schema }
        };
        BlockFormat {
            steps: self.steps.into_iter().map(outer_step).collect(),
            final_rules: self.final_rules.into_iter().map(outer_step).collect(),
            fields: self.fields.into_iter().map(outer_field).collect(),
            style: self.style,
            ..BlockFormat::new(self.expected)
        }
    }

    /// Adds a rule that runs after the fields added so far. It reports fields that contradict each other, or derives a value from them.
    pub fn rule(&mut self, rule: impl Fn(&mut T, &Block<'_>, &mut Problems<'_>) + 'static) {
        self.steps.push(Box::new(move |parsed, block, problems| {
            rule(parsed, block, problems);
            Some(())
        }));
    }

    /// Adds a rule that runs after unknown fields have been reported. It returns `None` to reject the block.
    pub fn final_rule(&mut self, rule: impl Fn(&mut T, &Block<'_>, &mut Problems<'_>) -> Option<()> + 'static) {
        self.final_rules.push(Box::new(move |parsed, block, problems| rule(parsed, block, problems)));
    }

    /// The default is [`print::ONE_LINE`].
    pub fn print_style(&mut self, style: BlockStyle) {
        self.style = style;
    }

    /// Prints the named fields in this order. All other fields keep their position.
    pub fn print_order(&mut self, order: fn(&T) -> Vec<&'static str>) {
        self.print_order = order;
    }

    pub fn build(self) -> ValueFormat<T> {
        let reader = Rc::new(self);
        let (printer, described) = (Rc::clone(&reader), Rc::clone(&reader));
        ValueFormat::new(
            move |field, problems| {
                let mut parsed = T::default();
                reader.read(&mut parsed, field, problems).map(|()| parsed)
            },
            // Parser and printer find a field's place with the same function, which needs a mutable value.
            move |parsed: &T| printer.print(&mut parsed.clone()),
            LazySchema::new(move || described.schema()),
        )
    }

    fn read(&self, parsed: &mut T, field: &Field<'_>, problems: &mut Problems<'_>) -> Option<()> {
        self.read_block(parsed, &mut Block::open(field, &self.expected, problems)?, problems)
    }

    /// Runs all steps even after one has failed, so that all mistakes are reported.
    fn read_block(&self, parsed: &mut T, block: &mut Block<'_>, problems: &mut Problems<'_>) -> Option<()> {
        let mut is_valid = true;
        for step in &self.steps {
            is_valid &= step(parsed, block, problems).is_some();
        }
        block.report_unknown_fields(problems);
        for rule in &self.final_rules {
            is_valid &= rule(parsed, block, problems).is_some();
        }
        is_valid.then_some(())
    }

    fn print(&self, parsed: &mut T) -> String {
        let order = (self.print_order)(parsed);
        let fields = self.fields.iter().map(|field| (field.name, (field.print)(parsed))).collect();
        print_in_order(self.style, fields, &order)
    }

    fn schema(&self) -> Value {
        object_schema(&mut self.fields.iter().map(|field| (field.name, field.is_required, field.schema.get())))
    }
}

// The next two functions are not generic, because each type of block would get its own copy of a sorting algorithm.

/// Prints names and values. See [`BlockFormat::print_order`].
fn print_in_order(style: BlockStyle, mut fields: Vec<(&str, String)>, order: &[&str]) -> String {
    let rank = |(name, _): &(&str, String)| order.iter().position(|ordered| ordered == name);
    let positions: Vec<usize> = (0..fields.len()).filter(|at| rank(&fields[*at]).is_some()).collect();
    let mut ordered: Vec<_> = positions.iter().map(|at| std::mem::take(&mut fields[*at])).collect();
    ordered.sort_by_key(rank);
    for (at, field) in positions.into_iter().zip(ordered) {
        fields[at] = field;
    }
    print::block(style, fields)
}

/// Takes each field's name, whether it is required, and its schema.
fn object_schema(fields: &mut dyn Iterator<Item = (&str, bool, Value)>) -> Value {
    let mut schema = json!({ "type": "object", "additionalProperties": false, "properties": {} });
    let mut required = Vec::new();
    for (name, is_required, field) in fields {
        schema["properties"][name] = field;
        required.extend(is_required.then_some(name));
    }
    if !required.is_empty() {
        schema["required"] = required.into();
    }
    schema
}

/// A field that [`Self::describe`] adds to its block.
#[must_use = "`describe` adds the field to its block"]
pub struct NewField<'b, T, V> {
    block: &'b mut BlockFormat<T>,
    name: &'static str,
    format: Rc<FormatOf<T, V>>,
    get: Box<Getter<T, V>>,
    set: Box<Setter<T, V>>,
    default: Option<V>,
    /// Set for a required field.
    example: Option<&'static str>,
    is_omitted: fn(&V) -> bool,
}

impl<'b, T: Default + 'static, V: Clone + 'static> NewField<'b, T, V> {
    fn new(
        block: &'b mut BlockFormat<T>,
        name: &'static str,
        format: Rc<FormatOf<T, V>>,
        get: Box<Getter<T, V>>,
        set: Box<Setter<T, V>>,
    ) -> Self {
        Self { block, name, format, get, set, default: None, example: None, is_omitted: |_| false }
    }

    /// Sets the value for a file without the field. The field is then always printed.
    pub fn default(self, value: V) -> Self {
        Self { default: Some(value), is_omitted: |_| false, ..self }
    }

    /// Reports a block without the field, with `example` as a possible value. The block is rejected if the field is missing or invalid.
    pub fn required(self, example: &'static str) -> Self {
        Self { example: Some(example), is_omitted: |_| false, ..self }
    }

    /// As [`Self::required`], but the block is kept with `placeholder`, so that later rules can report further mistakes.
    pub fn required_or(self, example: &'static str, placeholder: V) -> Self {
        self.required(example).default(placeholder)
    }

    /// Does not print a value that is zero or empty.
    pub fn omit_zero(self) -> Self
    where
        V: Default + PartialEq,
    {
        Self { is_omitted: |value| *value == V::default(), ..self }
    }

    /// Adds the field to parser, printer and schema. `description` is for the schema and the manual; `{}` in it stands for the default.
    pub fn describe(self, description: &str) {
        let Self { block, name, format, get, set, default, example, is_omitted } = self;
        let general = format(&T::default());
        let description = match &default {
            Some(default) => description.replace("{}", general.print(default).trim_matches('"')),
            None => description.to_owned(),
        };
        let schema = general.lazy_schema().map(move |schema| schema::described(&description, schema));

        let print_format = Rc::clone(&format);
        let print = Box::new(move |parsed: &mut T| match get(parsed) {
            Some(value) if !is_omitted(&value) => print_format(parsed).print(&value),
            _ => String::new(),
        });
        block.fields.push(FieldOutput { name, is_required: example.is_some(), print, schema });

        block.steps.push(Box::new(move |parsed, block, problems| {
            let read = |field: &Field<'_>, problems: &mut Problems<'_>| format(parsed).read(field, problems);
            let value = match example {
                Some(example) => block.required(name, example, problems, read),
                None => block.optional(name, problems, read),
            };
            match value.or_else(|| default.clone()) {
                Some(value) => set(parsed, value),
                None if example.is_some() => return None,
                None => {}
            }
            Some(())
        }));
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::collections::long_list;
    use crate::scalars::boolean;

    #[test]
    fn a_schema_is_assembled_only_when_it_is_asked_for() {
        let is_assembled = Rc::new(Cell::new(false));
        let flag = Rc::clone(&is_assembled);
        let watched = boolean().map_schema(move |schema| {
            flag.set(true);
            schema
        });
        let mut block = BlockFormat::<bool>::new("fields");
        block.field("on", watched, |on| on).describe("A switch");
        let list = long_list("a list", block.build().with_schema(json!({ "minProperties": 1 })));
        assert!(!is_assembled.get());

        assert_eq!(list.schema()["items"]["properties"]["on"]["type"], "boolean");
        assert!(is_assembled.get());
    }
}
