//! Validates a request before it is proposed to Raft.

use crate::ids::NodeId;
use crate::input::Request;
use crate::model::Model;
use crate::model::apply::nearest;
use crate::model::command::{Change, Refusal};

/// Returns the change to propose. `key` is the request's idempotency key.
pub fn to_change(model: &Model, request: Request, key: &str) -> Result<Change, Refusal> {
    Ok(match request {
        Request::Apply { spec, digest, expected } => {
            spec.validate().map_err(|errors| {
                let texts: Vec<String> = errors.iter().map(ToString::to_string).collect();
                Refusal::BadSpec(texts.join("\n"))
            })?;
            Change::ApplyApp { spec, digest, expected }
        }
        Request::Scale { tenant, name, replicas, expected } => Change::ScaleApp { tenant, name, replicas, expected },
        Request::Remove { tenant, name, expected } => Change::RemoveApp { tenant, name, expected },
        Request::SetNodeState { node, state } => Change::SetNodeState { node: find_node(model, &node, key)?, state },
        Request::RemoveNode { node } => Change::RemoveNode { node: find_node(model, &node, key)? },
        Request::Join { name, machine, labels } => Change::JoinNode { name, machine, labels },
        Request::RegisterImage { name, digest, size } => {
            Change::RegisterImage { name, digest, size, source: String::new() }
        }
        Request::RemoveImage { name } => Change::RemoveImage { name },
        Request::CreateToken { hash, expires } => Change::CreateToken { hash, expires },
        Request::Validated(change) => change,
        Request::Resume => Change::Resume,
    })
}

/// A repeated request means the same node as the first time, even if that node was removed since.
fn find_node(model: &Model, name: &str, key: &str) -> Result<NodeId, Refusal> {
    let answered = model.keys.iter().find(|kept| !key.is_empty() && kept.key == key);
    let first = answered.and_then(|kept| match kept.change {
        Change::SetNodeState { node, .. } | Change::RemoveNode { node } => Some(node),
        _ => None,
    });
    let first = first.filter(|node| model.node_name(*node) == name);
    first
        .or_else(|| model.node_names.get(name).copied())
        .ok_or_else(|| Refusal::UnknownNode { name: name.to_owned(), nearest: nearest(name, model.node_names.keys()) })
}
