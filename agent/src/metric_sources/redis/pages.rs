//! Limits a scan, which reads the jobs themselves because Redis cannot count them.

use super::client::RedisClient;

/// What a scan may transfer in one reading. It continues in the next.
pub(super) const SCAN_BYTES: usize = 1 << 20;
/// Each page takes a round trip.
const MAX_PAGES: u32 = 12;
/// Redis serves no other client while it builds a page.
const MAX_PAGE_LENGTH: usize = 256;

/// The size of the jobs is unknown, so the first page has one, and pages grow as far as the remaining bytes allow.
pub(super) struct Pages {
    pages_left: u32,
    /// The value of [`RedisClient::received`] at which the scan stops.
    end: usize,
    /// The value of [`RedisClient::received`] before the previous page, and the length of that page.
    previous: Option<(usize, usize)>,
}

impl Pages {
    pub(super) fn new(client: &RedisClient, bytes: usize) -> Self {
        Self { pages_left: MAX_PAGES, end: client.received() + bytes, previous: None }
    }

    /// Returns how many entries the next page may have, or `None` if the scan must stop.
    pub(super) fn next_length(&mut self, client: &RedisClient) -> Option<usize> {
        let received = client.received();
        let bytes_left = self.end.checked_sub(received)?;
        self.pages_left = self.pages_left.checked_sub(1)?;
        let length = self.previous.map_or(1, |(before, length)| {
            let entry_bytes = (received - before).div_ceil(length).max(1);
            (bytes_left / entry_bytes).clamp(1, MAX_PAGE_LENGTH.min(4 * length))
        });
        self.previous = Some((received, length));
        Some(length)
    }
}
