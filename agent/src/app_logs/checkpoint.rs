//! How far each attempt of an app was copied. The lines after `position` tell the rest, so the file is written only now and then.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Seek, SeekFrom};
use std::path::Path;

use bellows_types::app::LogOptions;
use serde::{Deserialize, Serialize};

use super::line::StoredLine;
use super::{AttemptKey, SeriesReader};

const FILE: &str = "state.json";
const NEW_FILE: &str = "state.json.new";

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct LogCheckpoint {
    pub(super) options: LogOptions,
    /// The end of the replicas' output in the app's log.
    pub(super) position: u64,
    pub(super) copied: Vec<(AttemptKey, u64)>,
}

impl LogCheckpoint {
    /// Without a readable file, [`Self::progress`] reads the whole log.
    pub(super) fn read(folder: &Path) -> Self {
        let read = fs::read(folder.join(FILE)).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        read.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(folder = %folder.display(), %error, "ignoring the damaged {FILE} of a log");
            }
            Self::default()
        })
    }

    /// Not synced, like the lines.
    pub(super) fn write(&self, folder: &Path) -> io::Result<()> {
        fs::write(folder.join(NEW_FILE), serde_json::to_vec(self)?)?;
        fs::rename(folder.join(NEW_FILE), folder.join(FILE))
    }

    pub(super) fn remove(folder: &Path) -> io::Result<()> {
        [NEW_FILE, FILE].iter().try_for_each(|name| bellows_image::files::remove_if_exists(&folder.join(name)))
    }

    /// Returns the position after the last copied line of each attempt.
    pub(super) fn progress(&self, output: &SeriesReader) -> io::Result<BTreeMap<AttemptKey, u64>> {
        let mut copied = BTreeMap::from_iter(self.copied.iter().copied());
        let files = output.files.borrow().clone();
        for file in files.iter().filter(|file| file.end() > self.position) {
            let mut open = File::open(output.path_of(file))?;
            open.seek(SeekFrom::Start(self.position.saturating_sub(file.start)))?;
            for line in BufReader::new(open).split(b'\n') {
                copied.extend(StoredLine::parse(&line?).and_then(|line| line.progress()));
            }
        }
        Ok(copied)
    }
}
