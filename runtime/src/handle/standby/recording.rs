//! The pages that a container's requests have used, and the choice of those that stay in memory.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::kernel::pages::PageRange;

/// Share of the awake memory that pages may fill which one wake has used.
const BUDGET_PERCENT: u64 = 22;
/// Share for base and repeated pages. Two workers of Django need 24 %.
const PROVEN_BUDGET_PERCENT: u64 = 25;
/// Share for those pages together with what no swap-out frees, such as page tables. The goal is 30 %, and background work reads more back later.
const TOTAL_PERCENT: u64 = 27;
/// A small app needs most of its memory for each request.
const MIN_BUDGET_BYTES: u64 = 4 << 20;
/// Bounds the size of a recording.
const MAX_BUDGET_BYTES: u64 = 1 << 30;
/// A recording holds this many budgets of pages, so that it recognises a dropped page that is used again.
const REMEMBERED_BUDGETS: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PageId {
    pub pid: u32,
    pub number: u64,
}

/// Why a page is in the recording.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PageSource {
    /// The first wake or the latest rehearsal used it.
    Base,
    /// It was used again after it had been dropped.
    Repeated,
    /// One later wake used it, perhaps by chance.
    Once,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PageUse {
    pub source: PageSource,
    /// The round in which the page was last read from swap.
    pub round: u32,
    /// The last swap-out restored it, so its presence does not show that it was used.
    pub is_kept: bool,
}

/// The lowest ranks are kept. The order of the fields is the policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PageRank {
    is_unproven: bool,
    /// Newer pages replace a base that a garbage collection has inflated.
    round: Reverse<u32>,
    /// Counts the pages of one process and round, so that one worker process cannot displace the others.
    position: u32,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Recording {
    /// The last swap-out was completed, and nothing was learned since. Otherwise unused pages are present too.
    pub can_learn: bool,
    /// The most memory that the container had before a swap-out.
    pub awake_bytes: u64,
    /// Counts the wakes and rehearsals.
    pub round: u32,
    pub pages: BTreeMap<PageId, PageUse>,
}

impl Recording {
    /// Adds the pages that are present after a wake.
    pub fn learn(&mut self, present: impl IntoIterator<Item = PageId>) {
        if self.pages.is_empty() {
            return self.replace_base(present);
        }
        self.round = self.round.saturating_add(1);
        for page in present {
            let source = match self.pages.get(&page) {
                Some(known) if known.is_kept => continue,
                Some(_) => PageSource::Repeated,
                None => PageSource::Once,
            };
            self.pages.insert(page, PageUse { source, round: self.round, is_kept: false });
        }
    }

    /// Adds the pages that are present after a rehearsal.
    pub fn replace_base(&mut self, present: impl IntoIterator<Item = PageId>) {
        self.round = self.round.saturating_add(1);
        for old in self.pages.values_mut().filter(|page| page.source == PageSource::Base) {
            old.source = PageSource::Once;
        }
        let base = PageUse { source: PageSource::Base, round: self.round, is_kept: false };
        self.pages.extend(present.into_iter().map(|page| (page, base)));
    }

    /// Marks the pages to keep, and forgets those of processes that have exited. `remaining_bytes` is what the swap-out has left.
    pub fn choose(&mut self, pids: &[u32], remaining_bytes: u64, page_bytes: u64) {
        let remaining_percent = remaining_bytes * 100 / self.awake_bytes.max(1);
        let proven_percent =
            TOTAL_PERCENT.saturating_sub(remaining_percent).clamp(BUDGET_PERCENT, PROVEN_BUDGET_PERCENT);
        let budget = |percent: u64| {
            ((self.awake_bytes / 100 * percent).clamp(MIN_BUDGET_BYTES, MAX_BUDGET_BYTES) / page_bytes) as usize
        };
        let mut counts: BTreeMap<(u32, u32), u32> = BTreeMap::new();
        let mut ranked = Vec::new();
        for (page, used) in self.pages.iter().filter(|(page, _)| pids.contains(&page.pid)) {
            let position = counts.entry((page.pid, used.round)).or_default();
            *position += 1;
            let is_unproven = used.source == PageSource::Once;
            ranked.push((PageRank { is_unproven, round: Reverse(used.round), position: *position }, *page, *used));
        }
        ranked.sort_by_key(|(rank, ..)| *rank);
        ranked.truncate(budget(BUDGET_PERCENT) * REMEMBERED_BUDGETS);
        let mark = |(index, (rank, page, used)): (usize, (PageRank, PageId, PageUse))| {
            let percent = if rank.is_unproven { BUDGET_PERCENT } else { proven_percent };
            (page, PageUse { is_kept: index < budget(percent), ..used })
        };
        self.pages = ranked.into_iter().enumerate().map(mark).collect();
    }

    pub fn kept(&self) -> PagesByProcess {
        by_process(self.pages.iter().filter(|(_, used)| used.is_kept).map(|(page, _)| *page))
    }
}

/// Page ranges by process id.
pub type PagesByProcess = BTreeMap<u32, Vec<PageRange>>;

/// Joins pages that follow each other.
pub fn by_process(pages: impl IntoIterator<Item = PageId>) -> PagesByProcess {
    let mut processes = PagesByProcess::new();
    for PageId { pid, number } in pages {
        let ranges = processes.entry(pid).or_default();
        match ranges.last_mut() {
            Some(last) if last.end == number => last.end += 1,
            _ => ranges.push(number..number + 1),
        }
    }
    processes
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The smallest budget is four of these.
    const PAGE_BYTES: u64 = 1 << 20;

    fn pages(numbers: &[u64]) -> Vec<PageId> {
        numbers.iter().map(|number| PageId { pid: 7, number: *number }).collect()
    }

    fn choose(recording: &mut Recording) -> Vec<u64> {
        recording.choose(&[7], 0, PAGE_BYTES);
        recording.kept().into_values().flatten().flatten().collect()
    }

    /// Each wake finds the kept pages and those that it uses.
    fn check(wakes: &[&[u64]], expected: &[u64]) {
        let mut recording = Recording::default();
        let mut kept: Vec<u64> = Vec::new();
        for used in wakes {
            kept.extend(used.iter().filter(|page| !kept.contains(page)).collect::<Vec<_>>());
            recording.learn(pages(&kept));
            kept = choose(&mut recording);
        }
        assert_eq!(kept, expected, "{wakes:?}");
    }

    #[test]
    fn wakes_accumulate_within_the_budget() {
        check(&[&[1, 2], &[5]], &[1, 2, 5]);
        check(&[&[1, 2], &[5, 6], &[8, 9]], &[1, 2, 8, 9]);
        check(&[&[1, 2], &[5, 6], &[8, 9], &[5], &[11, 12]], &[1, 2, 5, 11]);
        check(&[&[1, 2, 3, 4, 5, 6], &[6]], &[1, 2, 3, 6]);
    }

    #[test]
    fn a_rehearsal_replaces_the_base() {
        let mut recording = Recording::default();
        recording.replace_base(pages(&[1, 2, 3]));
        recording.learn(pages(&[9]));
        recording.replace_base(pages(&[3, 4, 5]));
        assert_eq!(choose(&mut recording), [3, 4, 5, 9]);
    }

    #[test]
    fn a_large_process_does_not_displace_a_small_one() {
        let mut recording = Recording::default();
        recording.learn(pages(&[1, 2, 3, 4, 5]).into_iter().chain([PageId { pid: 8, number: 1 }]));
        recording.choose(&[7, 8], 0, PAGE_BYTES);
        assert_eq!(recording.kept().into_values().flatten().collect::<Vec<_>>(), [1..4, 1..2]);
    }

    #[test]
    fn the_size_follows_the_awake_memory_and_the_living_processes() {
        let mut recording = Recording { awake_bytes: 100 * PAGE_BYTES, ..Recording::default() };
        recording.learn(pages(&(0..100).collect::<Vec<_>>()));
        assert_eq!((choose(&mut recording).len(), recording.pages.len()), (25, 66));
        for (remaining, kept) in [(2, 25), (4, 23), (60, 22)] {
            recording.choose(&[7], remaining * PAGE_BYTES, PAGE_BYTES);
            assert_eq!(recording.pages.values().filter(|page| page.is_kept).count(), kept, "{remaining} % remain");
        }
        recording.choose(&[8], 0, PAGE_BYTES);
        assert!(recording.pages.is_empty());
    }
}
