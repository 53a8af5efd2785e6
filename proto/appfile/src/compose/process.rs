//! The command line, variables, labels and privileges of a service.

use bellows_linux::capabilities;
use serde_json::{Value, json};

use super::draft::AppDraft;
use super::load::{read_text, start_of};
use super::tree::{ComposeResult, Tree, TreeValue, Variables};
use super::values::{boolean, duration_ms, integer, one_of, words};
use super::variables::Interpolation;
use crate::print;

pub fn add_command(draft: &mut AppDraft<'_>) -> ComposeResult {
    let mut read = |key| draft.service.read(key, |value| Ok(value.holding(words(value, draft.findings)?)));
    let mut entrypoint = read("entrypoint")?;
    let mut command = read("command")?.filter(|words| !words.items().is_empty());
    if let Some(empty) = entrypoint.take_if(|words| words.items().is_empty()) {
        entrypoint =
            Some(command.take().ok_or_else(|| empty.problem("is empty, so nothing would run; add `command`"))?);
    }
    entrypoint.into_iter().for_each(|words| draft.app.insert("command", words));
    command.into_iter().for_each(|words| draft.app.insert("args", words));
    Ok(())
}

pub fn add_variables(draft: &mut AppDraft<'_>) -> ComposeResult {
    let none = draft.service.empty_map();
    let environment = draft.service.get("environment").unwrap_or(&none);
    let own = variables(environment, none.clone())?;
    let env = variables(environment, read_files(draft, "env_file", &own)?)?;
    let labels = labels(draft.service.get("labels").unwrap_or(&none), read_files(draft, "label_file", &none)?)?;
    if let Some((_, label)) = labels.fields().iter().find(|(name, _)| name.starts_with("traefik.")) {
        draft.findings.note(label, "Traefik cannot read labels here; use `routes` in x-bellows");
    }
    for (field, values) in [("env", env), ("labels", labels)] {
        if !values.fields().is_empty() {
            draft.app.insert(field, values);
        }
    }
    Ok(())
}

/// The files can use the project's variables and the service's `own`.
fn read_files(draft: &mut AppDraft<'_>, key: &str, own: &Tree) -> ComposeResult<Tree> {
    let Some(files) = draft.service.get(key) else { return Ok(draft.service.empty_map()) };
    let own = own.fields().iter().filter_map(|(name, value)| Some((name.clone(), value.scalar()?.to_owned())));
    let known = own.chain(Variables::clone(&files.file.variables)).collect();
    let mut reader = Interpolation::new(&known, draft.findings);
    for file in files.items() {
        file.check_keys("path required format")?;
        let path = file.require("path")?.path()?;
        let is_raw = file.read("format", |format| one_of(format, &["raw"]))?.is_some();
        if file.read("required", boolean)? != Some(false) || path.exists() {
            reader.read_env_file(
                &read_text(&path, file)?,
                start_of(&path, &draft.project.options.working_folder),
                is_raw,
            )?;
        }
    }
    Ok(files.holding(Value::from_iter(reader.into_defined())))
}

/// Adds `declared` to `all`. A variable without a value has that of the project, or is not set.
pub fn variables(declared: &Tree, mut all: Tree) -> ComposeResult<Tree> {
    for (name, value) in declared.map()? {
        match text_of(value)?.or_else(|| value.file.variables.get(name).cloned()) {
            Some(text) => all.insert(name, value.holding(text)),
            None => drop(all.remove(name)),
        }
    }
    Ok(all)
}

pub fn labels(declared: &Tree, mut all: Tree) -> ComposeResult<Tree> {
    for (name, value) in declared.map()? {
        all.insert(name, value.holding(text_of(value)?.unwrap_or_default()));
    }
    Ok(all)
}

fn text_of(value: &Tree) -> ComposeResult<Option<String>> {
    Ok(match &value.value {
        TreeValue::Null => None,
        TreeValue::Plain(text) if matches!(&**text, "True" | "TRUE" | "False" | "FALSE") => Some(text.to_lowercase()),
        _ => Some(value.text()?.to_owned()),
    })
}

pub fn add_options(draft: &mut AppDraft<'_>) -> ComposeResult {
    draft.convert("user", "user", Tree::text);
    draft.convert("working_dir", "workdir", Tree::text);
    draft.convert("read_only", "read_only", boolean);
    draft.convert("init", "init", boolean);
    // Images with s6 or systemd start only as process 1.
    draft.app.set_default("init", false);
    draft.convert("stop_grace_period", "stop_grace", |value| duration_ms(value).map(print::duration));
    draft.convert("stop_signal", "stop_signal", |name| {
        Ok(name.text()?.to_uppercase().trim_start_matches("SIG").to_owned())
    });
    draft.convert("ulimits", "ulimits", numbers);
    draft.service.get("sysctls").into_iter().for_each(|sysctls| draft.app.insert("sysctls", sysctls.clone()));
    add_capabilities(draft);
    for key in ["platform", "runtime", "pid", "ipc"] {
        let Some(value) = draft.service.get(key) else { continue };
        let refusal = match (key, value.text()?) {
            (_, "") | ("runtime", "runc" | "crun") | ("ipc", "private" | "shareable") => continue,
            ("platform", platform) if platform.starts_with("linux") => {
                draft.findings.no_effect(value, "images are chosen for the nodes' processor");
                continue;
            }
            ("platform" | "runtime", other) => format!("{other} is not supported; use an ordinary Linux image"),
            _ => "replicas share no namespaces; remove it, or run the programs in one service".to_owned(),
        };
        draft.findings.problems.push(value.problem(refusal));
    }
    Ok(())
}

/// Removes the quotes from all numbers in a block.
fn numbers(value: &Tree) -> ComposeResult<Value> {
    match &value.value {
        TreeValue::Map(fields) => fields.iter().map(|(name, value)| Ok((name, numbers(value)?))).collect(),
        _ => Ok(json!(integer(value)?)),
    }
}

/// Replicas have Docker's default set. `cap_add` has precedence over `cap_drop`.
fn add_capabilities(draft: &mut AppDraft<'_>) {
    let name_of = |item: &Tree| Ok(item.text()?.to_lowercase().trim_start_matches("cap_").to_owned());
    let mut added = Vec::new();
    draft.each("cap_add", |draft, item| {
        let name = name_of(item)?;
        if capabilities::grantable_number(&name).is_some() {
            draft.app.push("security.add_capabilities", item.holding(&*name));
        } else if capabilities::default_number(&name).is_none() {
            let name = item.text()?;
            return item.refuse(format!(
                "replicas cannot have the capability {name}; remove it, or run this service outside the cluster"
            ));
        }
        added.push(name);
        Ok(())
    });
    draft.each("cap_drop", |draft, item| {
        let name = name_of(item)?;
        if name != "all" && capabilities::default_number(&name).is_none() {
            draft.findings.no_effect(item, "replicas do not have such a capability");
        }
        for dropped in capabilities::defaults()
            .filter(|one| (name == "all" || name == *one) && !added.iter().any(|kept| kept == one))
        {
            draft.app.push("security.drop_capabilities", item.holding(dropped));
        }
        Ok(())
    });
}
