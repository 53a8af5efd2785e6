//! One module for each command: its arguments and its implementation.

pub mod access;
#[cfg(feature = "server")]
pub mod agent;
#[cfg(feature = "server")]
pub mod agent_check;
pub mod apply;
mod apply_project;
pub mod apps;
mod backup_folder;
pub mod completions;
pub mod context;
#[cfg(feature = "server")]
pub mod controller;
pub mod cp;
pub mod dashboard;
#[cfg(feature = "server")]
pub mod demo_burst;
pub mod doctor;
pub mod events;
pub mod exec;
pub mod explain;
pub mod freeze;
pub mod image_build;
pub mod image_inspect;
pub mod image_load;
pub mod image_ls;
pub mod image_pull;
pub mod image_rm;
pub mod image_stores;
pub mod import;
#[cfg(feature = "server")]
pub mod install;
pub mod job;
pub mod kill;
#[cfg(feature = "server")]
pub mod local;
pub mod logs;
pub mod member;
pub mod metric;
mod migrate;
pub mod node_rm;
pub mod node_state;
pub mod nodes;
#[cfg(feature = "server")]
pub mod oci;
pub mod operation;
pub mod orphan;
pub mod pool;
pub mod port_forward;
pub mod project;
pub mod rebalance;
pub mod recovery;
pub mod registry;
pub mod replicas;
pub mod revisions;
pub mod rm;
pub mod run;
pub mod scale;
pub mod schema;
pub mod secret;
pub mod settings;
#[cfg(feature = "server")]
pub mod shutdown_notice;
#[cfg(feature = "server")]
pub mod sim_chaos;
#[cfg(feature = "server")]
pub mod sim_replay;
pub mod stats;
pub mod status;
pub mod token;
pub mod top;
pub mod volume;
mod volume_backup;
mod volume_fill;
