//! `secrets` and `configs`.

use bellows_types::app::mounts::MAX_SECRET_BYTES;
use bellows_types::shell::shell_word;
use serde_json::json;

use super::draft::{AppDraft, ProjectSecret};
use super::load::read_bytes;
use super::mounts::container_path;
use super::project::is_external;
use super::tree::{ComposeResult, Tree};
use super::values::file_mode;
use crate::{print, saved_text};

pub fn add_all(draft: &mut AppDraft<'_>) -> ComposeResult {
    draft.each("secrets", add_secret);
    draft.each("configs", add_config);
    Ok(())
}

fn add_secret(draft: &mut AppDraft<'_>, item: &Tree) -> ComposeResult {
    let mut mount = owner_and_mode(item)?;
    let source = item.require("source")?;
    let file = item.get("target").unwrap_or(source).text()?.trim_start_matches("/run/secrets/");
    if file.contains('/') {
        return item.refuse("secrets are files in /run/secrets; use a file name as `target`");
    }
    mount.set_default("name", declared_secret(draft, source)?);
    mount.set_default("file", file);
    // Entrypoints such as that of PostgreSQL read it after they have changed to another user.
    mount.set_default("mode", "0444");
    draft.app.push("secrets", mount);
    Ok(())
}

fn owner_and_mode(item: &Tree) -> ComposeResult<Tree> {
    item.check_keys("source target uid gid mode")?;
    let owner = match (item.read("uid", Tree::text)?, item.read("gid", Tree::text)?) {
        (None, None) => None,
        (user, group) => Some(format!("{}:{}", user.unwrap_or("0"), group.unwrap_or("0"))),
    };
    Ok(item.holding(json!({ "owner": owner, "mode": item.read("mode", file_mode)? })))
}

/// Returns a secret's name in the cluster, and adds its value to those that must be stored.
pub fn declared_secret(draft: &mut AppDraft<'_>, source: &Tree) -> ComposeResult<String> {
    let key = source.text()?;
    let declaration = draft.project.declared("secrets", key, source)?;
    draft.findings.unsupported(
        declaration,
        "driver driver_opts template_driver",
        "secrets have no drivers; use `file`",
    );
    let name = draft.project.object_name(key, declaration)?;
    draft.objects.claim(&format!("secret {name}"), key, source)?;
    if is_external(declaration)? || !draft.objects.secret_names.insert(name.clone()) {
        return Ok(name);
    }
    let (bytes, command) = match (declaration.get("file"), declaration.get("environment")) {
        (Some(file), None) => {
            let path = file.path()?;
            (
                read_bytes(&path, file)?,
                format!("bellows secret set {name} --file={}", in_comment(&draft.project.shown(&path))),
            )
        }
        (None, Some(variable)) => (
            value_of(variable)?.into(),
            format!("printenv {} | bellows secret set {name}", in_comment(variable.text()?)),
        ),
        _ => return declaration.refuse("needs one of `file`, `environment` and `external: true`"),
    };
    if bytes.ends_with(b"\n") && saved_text::decode(&bytes).is_some() {
        draft.findings.note(declaration, "the secret lacks the line break at the end of its file");
    }
    let secret = match saved_text::decode(&bytes) {
        Some(text) => ProjectSecret { name: name.clone(), value: saved_text::secret_value(&text).into(), command },
        None => ProjectSecret { name: name.clone(), value: bytes, command: command + " --binary" },
    };
    if !(1..=MAX_SECRET_BYTES).contains(&secret.value.len()) {
        return declaration.refuse("the value is empty or larger than 512 KiB; correct it");
    }
    draft.objects.secrets.push(secret);
    Ok(name)
}

/// Returns a word for a shell command in a comment, which a line break would end.
fn in_comment(text: &str) -> String {
    shell_word(&text.replace(print::is_terminal_control, "?"))
}

fn value_of(variable: &Tree) -> ComposeResult<&str> {
    // The name is not shown: `environment: ${PASSWORD}` is a common mistake, which puts the value here.
    let value = variable.file.variables.get(variable.text()?).map(String::as_str);
    value.ok_or_else(|| variable.problem("names a variable that is not set; set it, or add it to .env"))
}

fn add_config(draft: &mut AppDraft<'_>, item: &Tree) -> ComposeResult {
    let mut mount = owner_and_mode(item)?;
    let source = item.require("source")?;
    let declaration = draft.project.declared("configs", source.text()?, source)?;
    draft.findings.unsupported(declaration, "template_driver", "configs have no drivers; use `content` with variables");
    draft.findings.without_effect(declaration, "name", "a config is a part of each app that uses it");
    mount.set_default("path", container_path(item.get("target").unwrap_or(source).text()?));
    match ["file", "content", "environment"].map(|key| declaration.get(key)) {
        [Some(file), None, None] => mount.insert("from", file.holding(draft.project.shown(&file.path()?))),
        [None, Some(content), None] => mount.set_default("content", content.text()?),
        [None, None, Some(variable)] => mount.set_default("content", value_of(variable)?),
        _ => {
            return declaration
                .refuse("needs one of `file`, `content` and `environment`; the cluster has no external configs");
        }
    }
    draft.app.push("files", mount);
    Ok(())
}
