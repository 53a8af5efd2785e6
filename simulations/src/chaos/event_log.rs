//! The log of a run: its hash always, its lines on request.

#[derive(Clone, Debug)]
pub(crate) struct EventLog {
    hash: u64,
    lines: Option<Vec<String>>,
    entries: u64,
}

impl EventLog {
    pub(crate) fn new(keep: bool) -> Self {
        Self { hash: 0xcbf2_9ce4_8422_2325, lines: keep.then(Vec::new), entries: 0 }
    }

    /// Adds an entry. `what` defines the meaning of `place` and `detail`.
    pub(crate) fn note(&mut self, now: u64, what: &'static str, place: u64, detail: u64) {
        self.entries += 1;
        for byte in what.bytes() {
            self.mix(u64::from(byte));
        }
        self.mix(now);
        self.mix(place);
        self.mix(detail);
        if let Some(lines) = &mut self.lines {
            lines.push(format!("{:>4}.{:03} {what} {place} {detail}", now / 1_000, now % 1_000));
        }
    }

    /// Adds a line for the reader. It does not change the hash.
    pub(crate) fn describe(&mut self, now: u64, text: impl FnOnce() -> String) {
        if let Some(lines) = &mut self.lines {
            lines.push(format!("{:>4}.{:03} {}", now / 1_000, now % 1_000, text()));
        }
    }

    pub(crate) fn hash(&self) -> u64 {
        self.hash
    }

    pub(crate) fn take_lines(&mut self) -> Vec<String> {
        self.lines.take().unwrap_or_default()
    }

    /// Mixes a whole word as in FNV-1a; the rotation makes high bits affect low ones.
    fn mix(&mut self, word: u64) {
        self.hash = (self.hash ^ word).wrapping_mul(0x0000_0100_0000_01b3).rotate_left(23);
    }
}
