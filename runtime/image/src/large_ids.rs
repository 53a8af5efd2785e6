//! Maps user and group ids above 65535, which a container does not have, to smaller ones.
//!
//! The result depends only on the id. So it is the same in each layer, on each node, and for the files that an earlier revision has left
//! on a volume. For that reason it must never change.

use std::collections::{BTreeMap, BTreeSet};

const MAX_ID: u32 = 65_535;
/// The range avoids ids that images commonly use: 30000 to 33333, 50000, and those from 60000.
const FIRST_MAPPED: u32 = 34_000;
/// A prime, so that round ids such as 70000 and 100000 stay different.
const MAPPED_IDS: u32 = 15_991;

/// The columns of `/etc/passwd` and `/etc/group` with the account's own id, and of `/etc/passwd` with its group.
const ID_COLUMN: usize = 2;
const GROUP_COLUMN: usize = 3;

pub(super) fn is_large(id: u32) -> bool {
    id > MAX_ID
}

/// Returns the id that a user or group has in a container.
pub fn map(id: u32) -> u32 {
    if is_large(id) { FIRST_MAPPED + id % MAPPED_IDS } else { id }
}

/// The ids in `/etc/passwd` or `/etc/group`, by their id in a container.
pub(super) struct AccountIds(BTreeMap<u32, BTreeSet<u32>>);

impl AccountIds {
    pub(super) fn of(file: &[u8]) -> Self {
        let mut ids: BTreeMap<u32, BTreeSet<u32>> = BTreeMap::new();
        for id in lines(file).filter_map(|line| number(columns(line).nth(ID_COLUMN)?)) {
            ids.entry(map(id)).or_default().insert(id);
        }
        Self(ids)
    }

    /// Returns the id of another account that a large id would be confused with.
    pub(super) fn conflict(&self, id: u32) -> Option<u32> {
        self.0.get(&map(id)).filter(|_| is_large(id))?.iter().copied().find(|other| *other != id)
    }

    /// Leaves ids with a conflict as they are, so that two accounts never become one.
    fn map_column(&self, file: &[u8], column: usize) -> Vec<u8> {
        let map_field = |(at, field): (usize, &[u8])| match number(field) {
            Some(id) if at == column && is_large(id) && self.conflict(id).is_none() => map(id).to_string().into_bytes(),
            _ => field.to_vec(),
        };
        let map_line = |line| columns(line).enumerate().map(map_field).collect::<Vec<_>>().join(&b':');
        lines(file).map(map_line).collect::<Vec<_>>().join(&b'\n')
    }
}

pub(super) fn map_passwd(passwd: &[u8], group: &[u8]) -> Vec<u8> {
    AccountIds::of(group).map_column(&AccountIds::of(passwd).map_column(passwd, ID_COLUMN), GROUP_COLUMN)
}

pub(super) fn map_group(group: &[u8]) -> Vec<u8> {
    AccountIds::of(group).map_column(group, ID_COLUMN)
}

fn lines(file: &[u8]) -> impl Iterator<Item = &[u8]> {
    file.split(|byte| *byte == b'\n')
}

fn columns(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    line.split(|byte| *byte == b':')
}

fn number(field: &[u8]) -> Option<u32> {
    super::user::number(str::from_utf8(field).ok()?)
}
