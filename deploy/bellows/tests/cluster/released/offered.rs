//! Commands, flags and app file fields: all that scripts and files of users may contain.

use std::collections::BTreeSet;
use std::process::Command;

use serde_json::Value;

use super::super::support::cli::{BELLOWS, text};
use super::Release;

fn output_of(arguments: &[&str]) -> String {
    let output = Command::new(BELLOWS).args(arguments).output().expect("the executable was built");
    assert!(output.status.success(), "bellows {}: {}", arguments.join(" "), text(&output.stderr));
    text(&output.stdout)
}

fn assert_all_there(released: &BTreeSet<String>, today: &BTreeSet<String>) {
    let missing: Vec<&String> = released.difference(today).collect();
    assert!(missing.is_empty(), "changed or removed: {missing:#?}");
}

/// One line for each command and flag, such as `agent --name VALUE`, from the completions for the fish shell.
fn commands(fish: &str) -> BTreeSet<String> {
    let lines = fish.lines().filter_map(|line| line.strip_prefix("complete -c bellows -n \"")?.split_once("\" "));
    lines.flat_map(|(condition, rest)| offers(&command_path(condition), rest)).collect()
}

/// `__fish_bellows_using_subcommand image; and __fish_seen_subcommand_from load` is `image load`.
fn command_path(condition: &str) -> String {
    let words: Vec<&str> = condition.split(' ').collect();
    let named = words.windows(2).filter(|pair| {
        pair[0].ends_with("using_subcommand") || pair[0].ends_with("seen_subcommand_from") && !negated(&words, pair[0])
    });
    named.map(|pair| pair[1].trim_end_matches(';')).collect::<Vec<_>>().join(" ")
}

fn negated(words: &[&str], word: &str) -> bool {
    words.windows(2).any(|pair| pair == ["not", word])
}

fn offers(path: &str, rest: &str) -> Vec<String> {
    let value = if rest.contains("' -r") { " VALUE" } else { "" };
    let words: Vec<&str> = rest.split(" -d '").next().unwrap_or_default().split(' ').collect();
    let offers = words.windows(2).filter_map(|pair| match pair {
        ["-s", short] => Some(format!("{path} -{short}{value}")),
        ["-l", long] => Some(format!("{path} --{long}{value}")),
        ["-a", command] => Some(format!("{path} {}", command.trim_matches('"'))),
        _ => None,
    });
    offers.map(|offer| offer.trim().to_owned()).collect()
}

pub fn commands_and_flags_are_still_there(release: Release) {
    let mut released = commands(&release.text("offered/cli.fish.zst"));
    // Completions offer no hidden alias, and the manual showed none of these.
    let hidden = ["member list", "member help list", "leave-service-cgroup"];
    released.retain(|offer| !hidden.iter().any(|name| offer.contains(name)));
    assert!(released.len() >= 550 && released.contains("image load --name VALUE"), "{released:#?}");
    assert_all_there(&released, &commands(&output_of(&["completions", "fish"])));
}

/// One line for each field, such as `ports[].port`, and for each value that a field may have.
fn fields(schema: &Value) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    collect(schema, schema, "", &mut found);
    found
}

fn collect(root: &Value, part: &Value, path: &str, found: &mut BTreeSet<String>) {
    if let Some(reference) = part["$ref"].as_str() {
        let target = root.pointer(reference.trim_start_matches('#')).expect("a reference leads to a definition");
        collect(root, target, path, found);
    }
    for (name, field) in part["properties"].as_object().into_iter().flatten() {
        let path = format!("{path}.{name}");
        found.insert(path.clone());
        collect(root, field, &path, found);
    }
    for choice in ["anyOf", "oneOf", "allOf"].iter().filter_map(|key| part[key].as_array()).flatten() {
        collect(root, choice, path, found);
    }
    let values = part["enum"].as_array().into_iter().flatten().chain(part.get("const"));
    found.extend(values.map(|value| format!("{path} = {value}")));
    collect_if_object(root, &part["items"], &format!("{path}[]"), found);
    collect_if_object(root, &part["additionalProperties"], &format!("{path}.*"), found);
}

fn collect_if_object(root: &Value, part: &Value, path: &str, found: &mut BTreeSet<String>) {
    if part.is_object() {
        collect(root, part, path, found);
    }
}

pub fn app_file_fields_are_still_there(release: Release) {
    let mut released = fields(&release.json("offered/app.schema.json"));
    assert!(released.remove(".concurrency.target"), "the changelog names this one");
    assert!(released.len() > 100, "{released:#?}");
    let today = serde_json::from_str(&output_of(&["schema"])).expect("a schema is JSON");
    assert_all_there(&released, &fields(&today));
}
