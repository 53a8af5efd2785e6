//! Protections of released launchers: all of them, always.

use std::io;
use std::os::fd::OwnedFd;

use super::Protection;
use crate::steps::LaunchPlan;

#[derive(Debug, Default)]
pub struct AllProtections {}

impl AllProtections {
    pub fn has(&self, _: Protection) -> bool {
        true
    }

    pub fn are_complete(&self) -> bool {
        true
    }

    pub fn open_device_group(&mut self) -> io::Result<()> {
        Ok(())
    }

    pub fn device_group(&self) -> Option<&OwnedFd> {
        None
    }

    pub fn adapt(&self, _: &mut LaunchPlan, _: i32) {}
}
