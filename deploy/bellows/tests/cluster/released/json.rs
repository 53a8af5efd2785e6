//! Compares the JSON of a release with today's. Today's may have more fields.

use std::collections::BTreeSet;
use std::mem::discriminant;

use serde_json::Value;

/// Returns a line for each value of `released` that `today` lacks or changes. The `ignored` fields only have to exist.
pub fn changed_values(path: &str, released: &Value, today: &Value, ignored: &[&str]) -> Vec<String> {
    match (released, today) {
        (Value::Object(fields), Value::Object(_)) => {
            let changes = |(name, value): (&String, &Value)| match today.get(name) {
                None => vec![format!("{path}.{name} is missing")],
                Some(_) if ignored.contains(&name.as_str()) => Vec::new(),
                // The version of the executable is text, and that of a secret is a number.
                Some(Value::String(_)) if name == "version" => Vec::new(),
                Some(found) => changed_values(&format!("{path}.{name}"), value, found, ignored),
            };
            fields.iter().flat_map(changes).collect()
        }
        (Value::Array(rows), Value::Array(found)) if rows.len() == found.len() => {
            let pairs = rows.iter().zip(found).enumerate();
            pairs.flat_map(|(at, (row, found))| changed_values(&format!("{path}[{at}]"), row, found, ignored)).collect()
        }
        // A reason that earlier versions did not give.
        (Value::Null, _) => Vec::new(),
        _ if released == today => Vec::new(),
        _ => vec![format!("{path} was {released} and is {today}")],
    }
}

/// Returns a line for each field of `released` that `today` lacks or has with another type. Null stands for any type.
pub fn changed_fields(path: &str, released: &Value, today: &Value) -> BTreeSet<String> {
    match (released, today) {
        (Value::Object(fields), Value::Object(_)) => {
            let changes = |(name, value): (&String, &Value)| match today.get(name) {
                None => BTreeSet::from([format!("{path}.{name} is missing")]),
                // Its keys are data.
                Some(Value::Object(_)) if name == "labels" => BTreeSet::new(),
                Some(found) => changed_fields(&format!("{path}.{name}"), value, found),
            };
            fields.iter().flat_map(changes).collect()
        }
        (Value::Array(rows), Value::Array(found)) if found.is_empty() && rows.iter().any(Value::is_object) => {
            BTreeSet::from([format!("{path} has no row to compare")])
        }
        (Value::Array(rows), Value::Array(found)) => {
            let pairs = rows.iter().flat_map(|row| found.iter().map(move |found| (row, found)));
            pairs.flat_map(|(row, found)| changed_fields(&format!("{path}[]"), row, found)).collect()
        }
        _ if released.is_null() || today.is_null() || discriminant(released) == discriminant(today) => BTreeSet::new(),
        _ => BTreeSet::from([format!("{path} was {released} and is {today}")]),
    }
}

#[test]
fn changes_are_found_and_additions_are_not() {
    let released = serde_json::json!([{"kept": 1, "gone": 1, "retyped": 1, "version": 1, "varies": 1}]);
    let today = serde_json::json!([{"kept": 1, "added": 1, "retyped": "1", "version": 2, "varies": 2}]);
    assert_eq!(
        BTreeSet::from_iter(changed_values("ls", &released, &today, &["varies"])),
        ["ls[0].gone is missing", "ls[0].retyped was 1 and is \"1\"", "ls[0].version was 1 and is 2"]
            .map(String::from)
            .into()
    );
    assert_eq!(
        Vec::from_iter(changed_fields("ls", &released, &today)),
        ["ls[].gone is missing", "ls[].retyped was 1 and is \"1\""]
    );
}
