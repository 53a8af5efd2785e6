//! The agent's volumes, with real files, loop devices and containers.

mod files;
mod full_disk;
mod leader;
mod transfers;
