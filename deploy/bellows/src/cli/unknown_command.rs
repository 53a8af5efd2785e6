//! Suggests a command for one that other tools have, such as `ps`.

use clap::error::{ContextKind, ContextValue, ErrorKind};

use super::help::{CommandGroup, visible_subcommands};
use crate::client_only;
use crate::failure::Failure;

/// Commands of Docker, Kubernetes and Nomad, and what does the same in Bellows.
const ADVICE: [(&[&str], &str); 16] = [
    (&["ps", "ls", "list"], "`bellows apps` lists apps, `bellows replicas` lists their replicas"),
    (&["stop", "down", "pause"], "`bellows scale APP 0` stops all replicas, `bellows rm APP` removes the app"),
    (&["delete", "remove", "destroy", "undeploy"], "`bellows rm APP` removes an app, `bellows node rm NODE` a node"),
    (&["describe", "inspect", "why"], "`bellows explain APP` shows the state of an app and its reasons"),
    (&["usage"], "`bellows stats` shows the resource use of replicas, `bellows nodes` the load of nodes"),
    (&["pull"], "`bellows image pull IMAGE` pulls an image; `bellows apply` does so by itself"),
    (
        &["login", "logout"],
        "`bellows registry login REGISTRY` stores a password, `bellows registry logout REGISTRY` removes it",
    ),
    (&["push", "load"], "`docker save IMAGE | bellows image load -` loads an image into the cluster"),
    (&["jobs", "runs"], "`bellows job ls` lists the runs of jobs and commands, `bellows apps` lists apps"),
    (&["images"], "`bellows image ls` lists images"),
    (&["build"], "use `bellows image build -t NAME .`, or `bellows apply --build` for apps that have `build`"),
    (&["shell", "ssh", "attach", "enter"], "`bellows exec -it APP -- sh` opens a shell in a replica"),
    (&["join", "client"], "`bellows agent` adds a server to a cluster; `bellows token` shows the command line"),
    (&["init", "server", "master"], "`bellows controller` creates a cluster, `bellows dev` one on this machine"),
    (
        &["rollout", "update", "upgrade"],
        "change the app file and run `bellows apply -f FILE`; replicas are replaced one after the other",
    ),
    (&["up", "compose"], "`bellows dev` starts a cluster on this machine, `bellows apply -f FILE` starts an app"),
];

/// Returns nothing if clap's own message is as good.
pub fn failure(
    error: &clap::Error,
    root: clap::Command,
    groups: &[CommandGroup],
    arguments: &[String],
) -> Option<Failure> {
    if error.kind() != ErrorKind::InvalidSubcommand {
        return None;
    }
    let Some(ContextValue::String(name)) = error.get(ContextKind::InvalidSubcommand) else { return None };
    let matches = root.clone().ignore_errors(true).try_get_matches_from(arguments).ok()?;
    if let Some(parent) = matches.subcommand_name() {
        return Some(below(root.find_subcommand(parent)?, name));
    }
    // The groups name the commands of both builds.
    if root.find_subcommand(name).is_none() && groups.iter().any(|(_, names)| names.contains(&name.as_str())) {
        return Some(client_only::lacks(name));
    }
    let advice = match name.as_str() {
        "start" | "create" | "launch" | "deploy" => run(name, arguments),
        _ => ADVICE.iter().find(|(names, _)| names.contains(&name.as_str()))?.1.to_owned(),
    };
    Some(Failure::usage(format!("there is no command \"{name}\"")).hint(advice))
}

/// Lists the commands of a parent such as `bellows secret`. They are few, and the advice for the top level would not fit.
fn below(parent: &clap::Command, name: &str) -> Failure {
    let names: Vec<_> = visible_subcommands(parent).map(clap::Command::get_name).collect();
    let parent = parent.get_name();
    let failure = Failure::usage(format!("there is no command \"{parent} {name}\""))
        .hint(format!("`bellows {parent}` has these commands: {}", names.join(", ")));
    if parent == "node" { failure.hint("`bellows nodes` lists nodes") } else { failure }
}

/// Shows how to start the image that follows the command.
fn run(name: &str, arguments: &[String]) -> String {
    let image =
        arguments.iter().skip_while(|argument| *argument != name).skip(1).find(|argument| !argument.starts_with('-'));
    crate::verbs::run::advice_for_image(image.map_or("web:1.2", String::as_str))
}
