//! The file format of a recording: little-endian 64-bit words. A header, three words for each run of pages, and a checksum.

use super::recording::{PageId, PageSource, PageUse, PagesByProcess, Recording};

/// Another format needs another value.
const MAGIC: u64 = u64::from_le_bytes(*b"bwpages1");
const SOURCES: [PageSource; 3] = [PageSource::Base, PageSource::Repeated, PageSource::Once];

/// Consecutive pages with the same use.
struct PageRun {
    first: PageId,
    count: u32,
    used: PageUse,
}

impl PageRun {
    fn encode(&self) -> [u64; 3] {
        let flags = (self.used.source as u64) << 1 | u64::from(self.used.is_kept);
        let process = u64::from(self.first.pid) << 32 | u64::from(self.count);
        [self.first.number, process, u64::from(self.used.round) << 32 | flags]
    }

    fn decode(&[number, process, used]: &[u64; 3]) -> Option<Self> {
        let source = *SOURCES.get((used as u32 >> 1) as usize)?;
        Some(Self {
            first: PageId { pid: (process >> 32) as u32, number },
            count: process as u32,
            used: PageUse { source, round: (used >> 32) as u32, is_kept: used & 1 == 1 },
        })
    }

    fn end(&self) -> u64 {
        self.first.number + u64::from(self.count)
    }
}

pub fn encode(recording: &Recording) -> Vec<u8> {
    let mut runs: Vec<PageRun> = Vec::new();
    for (page, used) in &recording.pages {
        match runs.last_mut() {
            Some(run) if run.first.pid == page.pid && run.end() == page.number && run.used == *used => run.count += 1,
            _ => runs.push(PageRun { first: *page, count: 1, used: *used }),
        }
    }
    let mut words = vec![MAGIC, recording.can_learn.into(), recording.awake_bytes, recording.round.into()];
    words.extend(runs.iter().flat_map(PageRun::encode));
    words.push(checksum(&words));
    words.into_iter().flat_map(u64::to_le_bytes).collect()
}

/// Returns `None` for a damaged file or another format.
pub fn decode(bytes: &[u8]) -> Option<Recording> {
    let (header, runs) = decode_runs(bytes)?;
    let pages =
        |run: PageRun| (run.first.number..run.end()).map(move |number| (PageId { number, ..run.first }, run.used));
    Some(Recording { pages: runs.into_iter().flat_map(pages).collect(), ..header })
}

/// Returns [`Recording::kept`] without visiting each page, because a request waits for it.
pub fn decode_kept(bytes: &[u8]) -> Option<PagesByProcess> {
    let mut processes = PagesByProcess::new();
    for run in decode_runs(bytes)?.1.iter().filter(|run| run.used.is_kept) {
        processes.entry(run.first.pid).or_default().push(run.first.number..run.end());
    }
    Some(processes)
}

fn decode_runs(bytes: &[u8]) -> Option<(Recording, Vec<PageRun>)> {
    let words: Vec<u64> = bytes.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word)).collect();
    let (_, content) = words.split_last().filter(|(sum, content)| **sum == checksum(content))?;
    let [MAGIC, can_learn, awake_bytes, round, ref runs @ ..] = *content else { return None };
    let header = Recording { can_learn: can_learn == 1, awake_bytes, round: round as u32, ..Recording::default() };
    Some((header, runs.as_chunks().0.iter().map(PageRun::decode).collect::<Option<_>>()?))
}

/// Computes FNV-1a over words, with a rotation so that high bits affect low ones.
fn checksum(words: &[u64]) -> u64 {
    words.iter().fold(0xcbf2_9ce4_8422_2325, |sum, word| (sum ^ word).wrapping_mul(0x100_0000_01b3).rotate_left(29))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_intact_file_is_read() {
        let mut recording = Recording { can_learn: true, awake_bytes: 5, ..Recording::default() };
        recording.learn([(1, 4), (1, 5), (2, 6)].map(|(pid, number)| PageId { pid, number }));
        recording.learn([(2, 6), (2, 9), (2, 11)].map(|(pid, number)| PageId { pid, number }));
        recording.choose(&[1, 2], 0, 1 << 20);
        let bytes = encode(&recording);
        assert_eq!(decode_kept(&bytes), Some(recording.kept()));
        assert_eq!(decode(&bytes), Some(recording));
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 0x80;
            assert_eq!((decode(&damaged), decode(&bytes[..at])), (None, None), "byte {at}");
        }
    }
}
