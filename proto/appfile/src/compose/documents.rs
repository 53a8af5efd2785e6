//! Passes app documents to the parser of app files, and prints them. Both use the same documents, so they cannot differ.

use super::draft::ProjectSecret;
use super::findings::ComposeFindings;
use super::load::ComposeOptions;
use super::tree::{Tree, TreeValue};
use crate::app;
use crate::block::Problems;
use crate::yaml::{Position, YamlNode, YamlValue};
use crate::{DeclaredApp, print};

const MAX_VALUE_WIDTH: usize = 100;

/// Reports each problem at the Compose key from which its field was made.
pub fn parse(document: &Tree, options: &ComposeOptions, findings: &mut ComposeFindings) -> Option<DeclaredApp> {
    let file = options.working_folder.join("apps.yaml").display().to_string();
    let mut problems = Problems::new(&file);
    let mut places = Vec::new();
    let app = app::apps(&[to_yaml(document, &mut places)], &options.tenant, &mut problems).pop();
    if let Err(problems) = problems.finish() {
        for problem in problems {
            let place = places.get(problem.line as usize).unwrap_or(&document);
            let repeated = problem
                .message
                .strip_prefix(&format!("{}: ", problem.field))
                .filter(|_| place.key.ends_with(&problem.field));
            findings.problems.push(place.problem(repeated.unwrap_or(&problem.message)));
        }
        return None;
    }
    app.inspect(|app| validate(app, document, findings))
}

/// The values come from several files, so a node's line is its index in `places`.
fn to_yaml<'t>(tree: &'t Tree, places: &mut Vec<&'t Tree>) -> YamlNode {
    let next = |places: &[&Tree]| Position { line: places.len() as u64, column: 1 };
    let position = next(places);
    places.push(tree);
    let value = match &tree.value {
        TreeValue::Null => YamlValue::Null,
        TreeValue::Plain(text) => YamlValue::Plain(text.clone()),
        TreeValue::Text(text) => YamlValue::Text(text.clone()),
        TreeValue::List(items) => YamlValue::List(items.iter().map(|item| to_yaml(item, places)).collect()),
        TreeValue::Map(fields) => {
            let field = |(name, value): &'t (String, Tree)| {
                let key = YamlNode { position: next(places), value: YamlValue::Text(name.clone()), tag: None };
                (key, to_yaml(value, places))
            };
            YamlValue::Map(fields.iter().map(field).collect())
        }
    };
    YamlNode { position, value, tag: None }
}

/// The controller runs the same checks, but cannot name a line.
fn validate(app: &DeclaredApp, document: &Tree, findings: &mut ComposeFindings) {
    match bellows_types::app::check_size(&app.spec).and_then(|()| bellows_types::AppSpec::try_from(app.spec.clone())) {
        Err(error) => findings.problems.push(document.problem(error.to_string())),
        Ok(spec) => {
            for error in spec.validate().err().unwrap_or_default() {
                findings
                    .problems
                    .push(nearest(document, &error.field).problem(format!("{}; {}", error.problem, error.fix)));
            }
        }
    }
}

/// Follows a path such as `volumes[1].path` as far as the document has it.
fn nearest<'t>(document: &'t Tree, path: &str) -> &'t Tree {
    path.split(['.', '[', ']']).fold(document, |tree, part| {
        part.parse::<usize>().map_or_else(|_| tree.field(part), |index| tree.items().get(index)).unwrap_or(tree)
    })
}

pub fn print(documents: &[Tree], secrets: &[ProjectSecret]) -> String {
    let commands = secrets.iter().map(|secret| format!("# Before applying this file: {}\n", secret.command));
    let documents = documents.iter().map(|document| {
        let mut fields: Vec<_> = document.fields().iter().collect();
        fields.sort_by_key(|(name, _)| app::field_names().position(|field| field == name).unwrap_or(usize::MAX));
        print::block(print::DOCUMENT, fields.into_iter().map(|(name, value)| (name, field_value(value))))
    });
    commands.chain([documents.collect::<Vec<_>>().join("---\n")]).collect()
}

fn field_value(tree: &Tree) -> String {
    let line = one_line(tree);
    match &tree.value {
        TreeValue::List(items) if line.len() > MAX_VALUE_WIDTH => {
            print::join(print::LIST_LINES, items.iter().map(one_line))
        }
        TreeValue::Map(fields) if line.len() > MAX_VALUE_WIDTH => block(print::LINES, fields),
        _ => line,
    }
}

fn one_line(tree: &Tree) -> String {
    match &tree.value {
        TreeValue::Null => "null".to_owned(),
        TreeValue::Plain(text) => text.clone(),
        TreeValue::Text(text) => print::text(text),
        TreeValue::List(items) => format!("[{}]", items.iter().map(one_line).collect::<Vec<_>>().join(", ")),
        TreeValue::Map(fields) if fields.is_empty() => "{}".to_owned(),
        TreeValue::Map(fields) => block(print::ONE_LINE, fields),
    }
}

fn block(style: print::BlockStyle, fields: &[(String, Tree)]) -> String {
    print::block(style, fields.iter().map(|(name, value)| (print::text(name), one_line(value))))
}
