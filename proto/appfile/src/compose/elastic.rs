//! Completes what a `policy` needs: a port, its protocol and a target. Other ports are TCP, which carries any protocol.

use std::collections::BTreeMap;
use std::path::Path;

use bellows_types::app::names::is_well_known_tcp_port;
use serde_json::json;

use super::dockerfile::instructions;
use super::findings::ComposeFindings;
use super::tree::{ComposeResult, Tree};
use crate::file_sources::{FileSource, as_text};
use bellows_proto::types::folder_entry::Content;

const TARGETS: [&str; 6] = ["concurrency", "requests_per_second", "cpu", "memory", "metrics", "schedule"];
const CONCURRENT_REQUESTS: u32 = 10;
/// How far the start of a block in a configuration file is searched.
const MAX_BLOCK_BYTES: usize = 4_096;
const TLS_PORTS: [u16; 2] = [443, 8443];
/// What stands before the address of a server that does not speak HTTP/1.
const OTHER_PROTOCOLS: [&str; 7] =
    ["fastcgi_pass", "php_fastcgi", "uwsgi_pass", "grpc_pass", "grpc://", "https://", "fcgi://"];

pub fn complete_all(apps: &mut [Tree], folder: &Path, findings: &mut ComposeFindings) {
    let has_policy = apps.iter().any(|app| app.has("policy"));
    let settings = if has_policy { apps.iter().map(|app| settings_of(app, folder)).collect() } else { String::new() };
    let settings = HostMentions::new(&settings);
    for app in apps {
        if app.has("policy") {
            let completed = complete(app, &settings, folder, findings);
            findings.record(completed);
        }
        set_protocols(app);
    }
}

/// A route of `x-bellows` that selects requests needs HTTP.
fn set_protocols(app: &mut Tree) {
    let needs_http = |route: &&Tree| {
        !route.has("listen") || ["host", "path", "max_body", "no_wake"].iter().any(|field| route.has(field))
    };
    let destinations: Vec<_> =
        app.items_at("routes").iter().filter(needs_http).map(|route| route.get("to").cloned()).collect();
    for (index, port) in app.children_at("ports").into_iter().enumerate() {
        let is_named = |to: &Tree| [port.get("port"), port.get("name")].contains(&Some(to));
        let is_http = destinations.iter().any(|to| to.as_ref().map_or(index == 0, is_named));
        port.set_default("protocol", if is_http { "http" } else { "tcp" });
    }
}

fn complete(
    app: &mut Tree,
    settings: &HostMentions<'_>,
    folder: &Path,
    findings: &mut ComposeFindings,
) -> ComposeResult {
    let policy = app.require("policy")?.clone();
    policy.map()?;
    let has_target = TARGETS.iter().any(|target| policy.has(target));
    let counts_requests = !has_target || policy.has("concurrency") || policy.has("requests_per_second");
    let aliases: Vec<String> = app.items_at("aliases").iter().filter_map(Tree::scalar).map(str::to_owned).collect();
    if !app.has("ports") {
        // A worker often has the image of the web service, so only a call shows that it listens.
        let called = aliases.iter().find_map(|alias| called_port(settings, alias));
        match called.or_else(|| own_port(app, folder).filter(|_| counts_requests)) {
            Some(port) => {
                findings.note(
                    &policy,
                    format!("a replica is ready when it listens on port {port}; `expose` names another port"),
                );
                app.push("ports", policy.holding(json!({ "port": port })));
            }
            None if counts_requests => {
                return policy.refuse("needs the service's port; add `expose: [8000]`, or for a worker a target such as `cpu: {target: 60%}`");
            }
            None => return Ok(()),
        }
    }
    if !has_target {
        app.set_default("policy.concurrency.target", CONCURRENT_REQUESTS);
    }
    let is_other_server = app.scalar_at("image").is_some_and(|image| image.contains("fpm"));
    let Some(first) = app.children_at("ports").into_iter().next() else { return Ok(()) };
    // The parser reports an invalid number.
    let Some(Ok(port)) = first.scalar_at("port").map(str::parse::<u16>) else { return Ok(()) };
    let is_tcp = is_other_server
        || is_well_known_tcp_port(port.into())
        || TLS_PORTS.contains(&port)
        || aliases.iter().any(|alias| is_called_without_http(settings, alias));
    if !is_tcp && !first.has("protocol") {
        first.set_default("protocol", "http");
        findings.note(&policy, format!("port {port} is taken as HTTP; if it is not, add `ports: [{{port: {port}, protocol: tcp}}]` to x-bellows"));
    }
    // A health check replaces the check of the port, and may pass before the server listens.
    if app.has("health.readiness.exec") {
        app.set_default("health.startup", json!({ "tcp": port, "failure_threshold": 60 }));
    }
    Ok(())
}

/// Returns the texts in which an app can name other services: its command, its variables and its configuration files.
fn settings_of(app: &Tree, folder: &Path) -> String {
    let mut texts = texts_at(app, &["command", "args", "env", "files"]);
    let mounted = app.items_at("files").iter().filter_map(|file| file.scalar_at("from")).map(|path| folder.join(path));
    let context = folder.join(app.scalar_at("build.context").unwrap_or_default());
    let built_in = instructions(app, folder, &["COPY"]).into_iter().filter_map(|(_, arguments)| match &arguments[..] {
        [source, target] if target.starts_with("/etc/") => Some(context.join(source)),
        _ => None,
    });
    // The parser or the builder reports a file that cannot be read.
    for copy in mounted.chain(built_in).flat_map(|source| FileSource { source, ..FileSource::default() }.read()) {
        texts.push(copy.content);
        for entry in copy.folder.iter().flat_map(|folder| &folder.entries) {
            if let Some(Content::Data(data)) = &entry.content {
                texts.extend(as_text(data).map(str::to_owned));
            }
        }
    }
    let lines = texts.iter().flat_map(|text| text.lines()).filter(|line| !line.trim_start().starts_with('#'));
    lines.flat_map(|line| [line, "\n"]).collect()
}

fn texts_at(app: &Tree, fields: &[&str]) -> Vec<String> {
    let values = fields.iter().filter_map(|field| app.get(field)).flat_map(Tree::descendants);
    values.filter_map(Tree::scalar).map(str::to_owned).collect()
}

/// A text, and the positions of the words in it that can be host names.
struct HostMentions<'t> {
    text: &'t str,
    starts: BTreeMap<&'t str, Vec<usize>>,
}

impl<'t> HostMentions<'t> {
    fn new(text: &'t str) -> Self {
        let mut starts = BTreeMap::<_, Vec<_>>::new();
        for word in
            text.split(|c: char| !c.is_ascii_alphanumeric() && !"-_.".contains(c)).filter(|word| !word.is_empty())
        {
            starts.entry(word).or_default().push(word.as_ptr().addr() - text.as_ptr().addr());
        }
        Self { text, starts }
    }

    /// Returns the text before and after each use of a whole host name.
    fn of(&self, host: &str) -> impl Iterator<Item = (&'t str, &'t str)> {
        self.starts.get(host).into_iter().flatten().map(|&start| {
            let from = (start.saturating_sub(MAX_BLOCK_BYTES)..start).find(|at| self.text.is_char_boundary(*at));
            (&self.text[from.unwrap_or(start)..start], &self.text[start + host.len()..])
        })
    }
}

fn leading_port(text: &str) -> Option<u16> {
    text.split(|c: char| !c.is_ascii_alphanumeric()).next()?.parse().ok().filter(|port| *port > 0)
}

fn called_port(text: &HostMentions<'_>, host: &str) -> Option<u16> {
    let written = text.of(host).find_map(|(_, after)| leading_port(after.strip_prefix(':')?));
    written.or_else(|| {
        text.of(host).any(|(before, after)| before.ends_with("http://") && !after.starts_with(':')).then_some(80)
    })
}

/// Also follows an `upstream` block of nginx that has the host.
fn is_called_without_http(text: &HostMentions<'_>, host: &str) -> bool {
    let upstreams = text.of(host).filter_map(|(before, _)| {
        let (name, block) = before.rsplit_once("upstream ")?.1.split_once('{')?;
        (!block.contains('}')).then_some(name.trim())
    });
    let mut calls = upstreams.chain([host]).flat_map(|name| text.of(name));
    calls.any(|(before, _)| OTHER_PROTOCOLS.iter().any(|word| before.trim_end().ends_with(word)))
}

/// Looks at the address that the command binds or the health check calls, and at `EXPOSE` if the command is the image's.
fn own_port(app: &Tree, folder: &Path) -> Option<u16> {
    let command = texts_at(app, &["command", "args"]).join(" ");
    let check = texts_at(app, &["health"]).join(" ");
    let bound = ["0.0.0.0:", "[::]:", " :", "--port ", "--port="]
        .iter()
        .find_map(|before| leading_port(command.split_once(before)?.1));
    let checked = || ["localhost", "127.0.0.1"].iter().find_map(|host| called_port(&HostMentions::new(&check), host));
    let exposed = || {
        instructions(app, folder, &["EXPOSE"]).iter().flat_map(|(_, ports)| ports).find_map(|port| leading_port(port))
    };
    bound.or_else(checked).or_else(|| exposed().filter(|_| command.is_empty()))
}
