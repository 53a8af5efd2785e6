//! The `Date` field of responses.

use std::cell::RefCell;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

#[derive(Default)]
struct CachedDate {
    second: u64,
    text: String,
}

thread_local! {
    static CACHE: RefCell<CachedDate> = RefCell::default();
}

/// Appends a `Date` field with the current time. The text is formatted once in a second.
pub(crate) fn write_date(into: &mut Vec<u8>) {
    let second = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    CACHE.with_borrow_mut(|cache| {
        if cache.second != second {
            cache.second = second;
            cache.text = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(second));
        }
        for part in [b"Date: ", cache.text.as_bytes(), b"\r\n"] {
            into.extend_from_slice(part);
        }
    });
}
