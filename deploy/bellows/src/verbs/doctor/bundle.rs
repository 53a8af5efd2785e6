//! The support bundle. Reasons can quote what apps and their checks have printed, so it has their codes without their texts.

use std::path::Path;

use bellows_proto::operator::{EventsRequest, ListAppsRequest, ListNodesRequest, ListReplicasRequest};
use serde_json::{Value, json};

use super::Finding;
use crate::connection::Connection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::views::{AppView, EventView, NodeView, ReplicaView};

pub(super) async fn write(path: &Path, findings: &[Finding], globals: &Globals) -> Result<(), Failure> {
    let checks: Vec<_> = findings.iter().filter(|finding| !finding.check.starts_with("app ")).collect();
    let mut files = vec![("checks", json!({ "version": env!("CARGO_PKG_VERSION"), "checks": checks }))];
    files.extend(lists(globals).await.unwrap_or_else(|failure| vec![("error", failure.message().into())]));
    let mut archive = tar::Builder::new(Vec::new());
    for (name, mut content) in files {
        remove_texts(&mut content);
        let (text, mut header) = (format!("{content:#}\n"), tar::Header::new_gnu());
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        header.set_mtime(crate::output::now_unix_ms() / 1_000);
        archive.append_data(&mut header, format!("bellows-support/{name}.json"), text.as_bytes())?;
    }
    Ok(std::fs::write(path, archive.into_inner()?)?)
}

async fn lists(globals: &Globals) -> Result<Vec<(&'static str, Value)>, Failure> {
    let mut connection = Connection::open(globals)?;
    let apps = connection.call(async |client| client.list_apps(ListAppsRequest::default()).await).await?.apps;
    let nodes = connection.call(async |client| client.list_nodes(ListNodesRequest {}).await).await?.nodes;
    let replicas = connection
        .call(async |client| client.list_replicas(ListReplicasRequest { ended: true, ..Default::default() }).await)
        .await?
        .replicas;
    let (mut stream, mut events) =
        (connection.call(async |client| client.events(EventsRequest::default()).await).await?, Vec::new());
    while let Some(event) = stream.message().await.map_err(|status| crate::connection::failure(&status))? {
        events.push(EventView::from(event));
    }
    Ok(vec![
        ("apps", apps.into_iter().map(|one| json!(AppView::from(one))).collect()),
        ("nodes", nodes.into_iter().map(|one| json!(NodeView::from(one))).collect()),
        ("replicas", replicas.into_iter().map(|one| json!(ReplicaView::from(one))).collect()),
        ("events", json!(events)),
    ])
}

fn remove_texts(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(remove_texts),
        Value::Object(fields) => {
            fields.remove("text");
            fields.values_mut().for_each(remove_texts);
        }
        _ => {}
    }
}
