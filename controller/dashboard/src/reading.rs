//! Reads the leader's state without delaying its decisions.
//!
//! A reader runs between two decisions. So a long list is read in parts, and the leader decides what is due between them.

use std::time::{Duration, Instant};

use bellows_core::Core;
use tokio::sync::oneshot;
use tonic::Status;

/// A list of up to this many rows is read at once, so it shows a single moment.
const ROWS_AT_ONCE: usize = 500;
/// The time that one part of a longer list may take.
const PART_TIME: Duration = Duration::from_millis(1);

/// Reads the leader's state. The leader decides nothing meanwhile, so it must be quick.
pub type CoreReader = Box<dyn FnOnce(&Core) + Send>;

#[tonic::async_trait]
pub trait CoreSource: Send + Sync {
    /// Returns after `reader` has run.
    async fn read_core(&self, reader: CoreReader) -> Result<(), Status>;
}

/// Returns what `read` finds. It must be quick.
pub async fn read_value<T: Send + 'static>(
    source: &dyn CoreSource,
    read: impl FnOnce(&Core) -> T + Send + 'static,
) -> Result<T, Status> {
    let (reply, result) = oneshot::channel();
    // The caller may have disconnected.
    source.read_core(Box::new(move |core| drop(reply.send(read(core))))).await?;
    result.await.map_err(|_| Status::internal("the controller did not read its state"))
}

/// Returns the rows of the ids that `select` finds. `row` returns `None` for an id that is not listed, or is gone by then.
///
/// Each row is at least as new as the call. Fails if the leadership changes between two parts.
pub async fn read_rows<Id: Send + 'static, Row: Send + 'static>(
    source: &dyn CoreSource,
    select: impl FnOnce(&Core) -> Result<Vec<Id>, Status> + Send + 'static,
    row: impl FnMut(&Core, Id) -> Option<Row> + Send + 'static,
) -> Result<Vec<Row>, Status> {
    let mut list = read_value(source, |core| {
        let ids = select(core)?.into_iter();
        PartialList {
            is_long: ids.len() > ROWS_AT_ONCE,
            ids,
            row: Box::new(row),
            rows: Vec::new(),
            fence: fence_of(core),
        }
        .extend(core)
    })
    .await??;
    while list.ids.len() > 0 {
        list = read_value(source, |core| list.extend(core)).await??;
    }
    Ok(list.rows)
}

type RowReader<Id, Row> = Box<dyn FnMut(&Core, Id) -> Option<Row> + Send>;

struct PartialList<Id, Row> {
    /// Those that are not read yet.
    ids: std::vec::IntoIter<Id>,
    is_long: bool,
    row: RowReader<Id, Row>,
    rows: Vec<Row>,
    /// At the first part. `None` on a follower.
    fence: Option<bellows_types::Fence>,
}

impl<Id, Row> PartialList<Id, Row> {
    fn extend(mut self, core: &Core) -> Result<Self, Status> {
        if fence_of(core) != self.fence {
            return Err(Status::unavailable("the leader has changed while the list was read; retry"));
        }
        let until = Instant::now() + PART_TIME;
        for id in self.ids.by_ref() {
            self.rows.extend((self.row)(core, id));
            if self.is_long && Instant::now() >= until {
                break;
            }
        }
        Ok(self)
    }
}

fn fence_of(core: &Core) -> Option<bellows_types::Fence> {
    core.state().map(|state| state.fence)
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use bellows_core::input::Input;
    use bellows_types::Timestamp;

    use super::*;

    struct CountedCore {
        core_and_reads: Mutex<(Core, u32)>,
        /// The core becomes the leader after the first read.
        changes_leader: bool,
    }

    #[tonic::async_trait]
    impl CoreSource for CountedCore {
        async fn read_core(&self, reader: CoreReader) -> Result<(), Status> {
            let (core, reads) = &mut *self.core_and_reads.lock().expect("not poisoned");
            reader(core);
            *reads += 1;
            if self.changes_leader {
                core.step(Timestamp(0), Input::BecameLeader { term: 1 });
            }
            Ok(())
        }
    }

    /// Returns the even numbers below `count`, and the number of reads. Rows 0 and 1 take as long as a whole part.
    async fn list(count: usize, changes_leader: bool) -> (Result<Vec<usize>, Status>, u32) {
        let source = CountedCore { core_and_reads: Mutex::new((Core::new(Default::default()), 0)), changes_leader };
        let row = |_: &Core, number: usize| {
            let until = Instant::now() + PART_TIME;
            while number < 2 && Instant::now() < until {}
            number.is_multiple_of(2).then_some(number)
        };
        let rows = read_rows(&source, move |_| Ok((0..count).collect()), row).await;
        (rows, source.core_and_reads.into_inner().expect("not poisoned").1)
    }

    #[tokio::test]
    async fn a_short_list_is_read_at_once_and_a_long_one_in_parts() {
        let (rows, reads) = list(ROWS_AT_ONCE, false).await;
        assert_eq!((rows.expect("read").len(), reads), (ROWS_AT_ONCE / 2, 1));
        let (rows, reads) = list(2 * ROWS_AT_ONCE, false).await;
        assert_eq!(rows.expect("read"), (0..2 * ROWS_AT_ONCE).step_by(2).collect::<Vec<_>>());
        assert!(reads >= 3, "{reads}");
    }

    #[tokio::test]
    async fn parts_of_different_leaderships_are_not_joined() {
        assert_eq!(list(2 * ROWS_AT_ONCE, true).await.0.expect_err("changed").code(), tonic::Code::Unavailable);
    }
}
