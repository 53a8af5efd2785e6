//! Counts elections while all CPUs are busy and the members' file system is frozen again and again.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bellows_cli::failure::Failure;
use bellows_cli::globals::Globals;

use crate::controller_group::{ControllerGroup, write_register};
use crate::environment;
use crate::rows::Row;

/// A shell thaws the file system even if this process is killed.
const STALL: &str = r#"trap '' INT TERM; fsfreeze --freeze "$0" && sleep 0.5 && fsfreeze --unfreeze "$0""#;
const BETWEEN_STALLS: Duration = Duration::from_secs(2);
const BETWEEN_WRITES: Duration = Duration::from_millis(50);

/// A file system in a file, so that nothing else stalls.
struct OwnDisk(PathBuf);

impl OwnDisk {
    fn mount(folder: &Path) -> Result<Self, Failure> {
        let (file, mounted) = (folder.join("disk.img"), folder.join("disk"));
        std::fs::create_dir(&mounted)?;
        environment::run(Command::new("mkfs.ext4").arg(&file).arg("1G"))?;
        environment::run(Command::new("mount").arg("-oloop").arg(&file).arg(&mounted)).map(|()| Self(mounted))
    }
}

impl Drop for OwnDisk {
    fn drop(&mut self) {
        // Waits for a stall that is under way.
        let written = std::fs::write(self.0.join("end"), "").map_err(Failure::from);
        if let Err(failure) = environment::run(Command::new("umount").arg("--lazy").arg(&self.0)).and(written) {
            eprintln!("warning: {failure}");
        }
    }
}

pub async fn run(duration: Duration, globals: &Globals) -> Result<Vec<Row>, Failure> {
    let folder = environment::folder()?;
    let disk = OwnDisk::mount(folder.path())?;
    let mut group = ControllerGroup::start(&disk.0, globals).await?;
    let (first_term, end, running) = (group.term().await?, Instant::now() + duration, Arc::new(()));
    for _ in 0..std::thread::available_parallelism()?.get() {
        let running = Arc::downgrade(&running);
        std::thread::Builder::new().name("busy".to_owned()).spawn(move || while running.strong_count() > 0 {})?;
    }
    let (mut stalls, mut writes, mut slowest) = (0, 0, Duration::ZERO);
    let stall = async {
        while Instant::now() < end {
            let path = disk.0.clone();
            bellows_registry::blocking(move || environment::run(Command::new("sh").args(["-c", STALL]).arg(path)))
                .await?;
            stalls += 1;
            tokio::time::sleep(BETWEEN_STALLS).await;
        }
        Ok::<_, Failure>(())
    };
    let write = async {
        while Instant::now() < end {
            let started = Instant::now();
            write_register(&mut group.connection, writes % 2).await?;
            (writes, slowest) = (writes + 1, slowest.max(started.elapsed()));
            tokio::time::sleep(BETWEEN_WRITES).await;
        }
        Ok(())
    };
    let (stalled, written) = tokio::join!(stall, write);
    stalled.and(written)?;
    let elections = group.term().await? - first_term;
    drop(group);
    Ok(vec![
        Row::new("disk stalls", f64::from(stalls), "stalls"),
        Row::new("slowest write during stalls", slowest.as_secs_f64(), "s"),
        Row::new("elections during stalls", elections as f64, "elections").at_most(0.0),
    ])
}
