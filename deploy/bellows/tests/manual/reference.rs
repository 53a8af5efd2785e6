//! `docs/reference/app-file.md` is generated from the output of `bellows schema`, and `docs/reference/commands.md` from the help texts.
//! To write them anew: `BELLOWS_UPDATE=1 cargo test -p bellows --test manual`.

use std::fmt::Write as _;
use std::process::Command;

use serde_json::Value;

use crate::{read, root};

const HEAD: &str = "\
# App file

An app file is YAML with one app in each document (separated by `---`). `bellows apply -f FILE` declares them; applying the same file again changes
nothing. `name` is required, and so is `image` or `build`. `deploy/config/everything.yaml` shows every field in use.

`bellows schema` prints the JSON Schema of this format, for editors and validators. `bellows apply` checks more than the schema can express:
limits of quantities written as text, comparisons between fields (`min` and `max`), and ports that are listed twice.

| value | examples |
| --- | --- |
| duration | `500ms`, `10s`, `1m30s`, `2h` |
| size | `64Mi`, `1Gi`, `500M` |
| CPU | `250m`, `0.5`, `2` |

<!-- The rest is generated from `bellows schema`. -->
";

#[test]
fn the_app_file_page_matches_the_schema() {
    check_generated("docs/reference/app-file.md", &Page { schema: &schema() }.write());
}

#[test]
fn every_field_has_a_meaning() {
    let page = Page { schema: &schema() }.write();
    let unexplained: Vec<_> = page.lines().filter(|row| row.ends_with("|  |")).collect();
    assert!(unexplained.is_empty(), "describe these fields in proto/appfile:\n{}", unexplained.join("\n"));
}

#[test]
fn the_command_page_matches_the_help() {
    check_generated("docs/reference/commands.md", &output_of("command-reference"));
}

fn output_of(command: &str) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_bellows")).arg(command).output().expect("bellows runs");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("bellows prints UTF-8")
}

fn schema() -> Value {
    serde_json::from_str(&output_of("schema")).expect("`bellows schema` prints JSON")
}

fn check_generated(name: &str, page: &str) {
    let path = root().join(name);
    if std::env::var_os("BELLOWS_UPDATE").is_some() {
        std::fs::write(&path, page).expect("the manual can be written");
    }
    assert!(read(&path) == page, "{name} is outdated: run this test with BELLOWS_UPDATE=1");
}

struct Page<'a> {
    schema: &'a Value,
}

impl Page<'_> {
    fn write(&self) -> String {
        let mut page = HEAD.to_owned();
        let fields = properties(self.schema);
        self.table(&mut page, "Fields", &self.rows("", self.schema, false));
        for (name, field) in fields {
            let rows = self.rows("", field, true);
            if !rows.is_empty() {
                self.table(&mut page, &format!("`{name}`"), &rows);
            }
        }
        page
    }

    fn table(&self, page: &mut String, title: &str, rows: &str) {
        let head = "| field | value | default | meaning |\n| --- | --- | --- | --- |";
        write!(page, "\n## {title}\n\n{head}\n{rows}").expect("a string takes all text");
    }

    /// The fields of an object, each with its own fields behind it if `nested`. An object that occurs twice is described once.
    fn rows(&self, prefix: &str, object: &Value, nested: bool) -> String {
        let mut rows = String::new();
        let mut described: Vec<(&str, &String)> = Vec::new();
        for (name, field) in self.inner_fields(object) {
            let (meaning, mut default) = split_default(self.description(field));
            if self.requires(object, name) {
                default = "required".to_owned();
            }
            let reference = field["$ref"].as_str().unwrap_or_default();
            let inner = if nested { self.rows(&format!("{prefix}{name}."), field, true) } else { String::new() };
            let twin =
                described.iter().find(|(known, _)| !inner.is_empty() && !reference.is_empty() && *known == reference);
            let value = twin.map_or_else(|| self.value(field), |(_, twin)| format!("fields, as in `{prefix}{twin}`"));
            let cells = [format!("`{prefix}{name}`"), value, default, meaning].map(|cell| cell.replace('|', "\\|"));
            writeln!(rows, "| {} |", cells.join(" | ")).expect("a string takes all text");
            if twin.is_none() {
                rows.push_str(&inner);
                described.push((reference, name));
            }
        }
        rows
    }

    fn resolve<'v>(&'v self, value: &'v Value) -> &'v Value {
        let reference = value["$ref"].as_str().and_then(|path| path.strip_prefix("#/$defs/"));
        reference.map_or(value, |name| self.resolve(&self.schema["$defs"][name]))
    }

    fn requires(&self, object: &Value, name: &str) -> bool {
        let object = self.resolve(object);
        let object = object.get("items").map_or(object, |items| self.resolve(items));
        let forms = ["anyOf", "oneOf"].iter().filter_map(|key| object[*key].as_array()).flatten();
        let with_fields: Vec<_> = forms.filter(|form| !self.inner_fields(form).is_empty()).collect();
        object["required"].as_array().is_some_and(|names| names.iter().any(|required| required == name))
            || !with_fields.is_empty() && with_fields.iter().all(|form| self.requires(form, name))
    }

    fn description<'v>(&'v self, field: &'v Value) -> &'v str {
        field["description"].as_str().or_else(|| self.resolve(field)["description"].as_str()).unwrap_or_default()
    }

    /// Fields of an object, of a list's elements, or of each form that a value may have.
    fn inner_fields<'v>(&'v self, field: &'v Value) -> Vec<(&'v String, &'v Value)> {
        let field = self.resolve(field);
        let forms = ["anyOf", "oneOf"].iter().filter_map(|key| field[*key].as_array()).flatten();
        let mut fields = properties(field);
        for form in forms.chain(field.get("items")) {
            for (name, inner) in self.inner_fields(form) {
                if !fields.iter().any(|(known, _)| *known == name) {
                    fields.push((name, inner));
                }
            }
        }
        fields
    }

    fn value(&self, field: &Value) -> String {
        let field = self.resolve(field);
        match field["type"].as_str() {
            Some("integer" | "number") => return range(field),
            Some("boolean") => return "`true` or `false`".to_owned(),
            Some("array") => return format!("list of {}", self.value(&field["items"])),
            Some("object") if !self.inner_fields(field).is_empty() => return "fields".to_owned(),
            Some("object") => return "names with values".to_owned(),
            Some("string") => return text(field),
            _ => {}
        }
        let forms = field["anyOf"].as_array().or(field["oneOf"].as_array()).map_or(&[][..], Vec::as_slice);
        let mut values: Vec<String> = forms.iter().map(|form| self.value(form)).collect();
        values.dedup();
        // A quantity or a text may also be written as a number; that needs no words.
        let quantity = values.iter().find(|value| ["CPU", "size", "text"].contains(&value.as_str()));
        match quantity {
            Some(quantity) if values.iter().any(|value| value == "fields") => format!("{quantity} or fields"),
            Some(quantity) => quantity.clone(),
            None if values.is_empty() => "fields".to_owned(),
            None => values.join(" or "),
        }
    }
}

fn properties(value: &Value) -> Vec<(&String, &Value)> {
    value["properties"].as_object().into_iter().flatten().collect()
}

/// Separates `[default: ...]` from a description.
fn split_default(description: &str) -> (String, String) {
    match description.split_once("[default: ") {
        Some((before, after)) => {
            let (default, rest) = after.split_once(']').unwrap_or((after, ""));
            (format!("{}{rest}", before.trim_end()), default.to_owned())
        }
        None => (description.to_owned(), String::new()),
    }
}

fn range(field: &Value) -> String {
    match (field["minimum"].as_f64(), field["maximum"].as_f64()) {
        (Some(least), Some(most)) => format!("number, {least} to {most}"),
        _ => "number".to_owned(),
    }
}

fn text(field: &Value) -> String {
    if let Some(value) = field["const"].as_str() {
        return format!("`{value}`");
    }
    match (field["enum"].as_array(), field["pattern"].as_str()) {
        (Some(values), _) if values.len() <= 16 => {
            let names: Vec<_> = values.iter().filter_map(Value::as_str).map(|value| format!("`{value}`")).collect();
            names.join(", ")
        }
        (Some(_), _) => "name, as listed by `bellows schema`".to_owned(),
        (_, Some(pattern)) if pattern.ends_with("%$") => "percentage".to_owned(),
        (_, Some(pattern)) if pattern.contains("ms|s|m") => "duration".to_owned(),
        (_, Some(pattern)) if pattern.contains("[KMGT") => "size".to_owned(),
        (_, Some(pattern)) if pattern.contains("[0-9]+m|") => "CPU".to_owned(),
        _ => "text".to_owned(),
    }
}
