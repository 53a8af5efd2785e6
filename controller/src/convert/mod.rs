//! Conversions between protobuf messages and the core's types. The shared types bring their own (`bellows-types`).
//!
//! Outside data is checked here for its form: lengths, counts, enum values and ids. The core checks whether it makes sense.

pub(crate) mod access;
mod acme;
mod declarations;
mod group;
mod hello;
pub(crate) mod images;
mod log;
mod memory;
mod mounts;
mod node_ports;
mod operations;
mod pools;
mod rejection;
pub(crate) mod revocations;
mod rollouts;
#[cfg(test)]
mod round_trip;
mod routes;
mod runs;
mod scaling;
mod snapshot;

use std::collections::BTreeMap;

use bellows_core::model::Model;
use bellows_core::model::command::Command;
use bellows_types::wire::{InvalidField, check_count, check_text};
use prost::Message;

pub(crate) use acme::{acme_settings_from_wire, acme_settings_to_wire};
pub use group::settings_from_wire;
pub(crate) use group::settings_to_wire;
pub(crate) use hello::AgentHello;
pub(crate) use log::{change_alone_to_log, command_from_log, command_to_log};
pub(crate) use mounts::{volume_from_log, volume_to_log};
pub(crate) use routes::{
    entrance_to_wire, notice_to_wire, routes_to_wire, subscription_from_wire, traffic_report_from_wire,
};
pub(crate) use scaling::assignment_to_wire;
pub(crate) use snapshot::{model_from_log, model_to_log};

type Result<T> = std::result::Result<T, InvalidField>;

/// Four times as many labels as any node has been seen to use.
const MAX_LABELS: usize = 128;
/// Kubernetes' limit for label keys.
const MAX_LABEL_BYTES: usize = 253;

pub(crate) fn check_labels(field: &str, labels: &BTreeMap<String, String>) -> Result<()> {
    check_count(field, labels.len(), MAX_LABELS)?;
    for (key, value) in labels {
        if key.is_empty() {
            return Err(InvalidField::new(field, "a label has an empty key"));
        }
        check_text(field, key, MAX_LABEL_BYTES)?;
        check_text(field, value, MAX_LABEL_BYTES)?;
    }
    Ok(())
}

pub(crate) fn decode_command(bytes: &[u8]) -> std::result::Result<Command, String> {
    command_from_log(Message::decode(bytes).map_err(|error| error.to_string())?).map_err(|error| error.to_string())
}

pub(crate) fn decode_model(bytes: &[u8]) -> std::result::Result<Model, String> {
    model_from_log(Message::decode(bytes).map_err(|error| error.to_string())?).map_err(|error| error.to_string())
}
