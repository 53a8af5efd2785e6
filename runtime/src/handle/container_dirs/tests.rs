use std::collections::BTreeSet;
use std::fs;
use std::io::Write;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::files::{FILES, clean, create, dir_numbers};
use super::worker::{MAX_CLOSED, MAX_OPEN, READY_TARGET};
use super::*;
use crate::spec::ContainerId;

fn temp_root() -> tempfile::TempDir {
    tempfile::tempdir().expect("a directory")
}

fn numbers_in(root: &Path) -> Vec<u64> {
    dir_numbers(root).expect("read")
}

#[test]
fn acquired_directories_are_distinct_and_released_ones_are_removed() {
    const MANY: usize = MAX_OPEN + MAX_CLOSED + 50;
    // Each directory has three open files, and most shells allow 1,024.
    let hard = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: hard, maximum: hard }).expect("the soft limit can be raised");
    let root = temp_root();
    let pool = ContainerDirPool::start(root.path()).expect("started");
    let mut acquired: Vec<ContainerDir> = (0..MANY).map(|_| pool.acquire().expect("a directory")).collect();
    let distinct: BTreeSet<PathBuf> = acquired.iter().map(|dir| dir.path.path.clone()).collect();
    assert_eq!(distinct.len(), MANY);
    let kept = acquired.pop().expect("one").path;
    for dir in acquired {
        pool.release(dir.path).expect("released");
    }
    pool.flush();
    assert!(numbers_in(root.path()).len() <= MAX_OPEN + MAX_CLOSED + 1, "{:?}", numbers_in(root.path()));
    drop(pool);
    let left: Vec<PathBuf> =
        fs::read_dir(root.path()).expect("read").map(|entry| entry.expect("an entry").path()).collect();
    assert_eq!(left, [kept.path]);
}

#[test]
fn a_reused_directory_holds_nothing_of_its_last_container() {
    let root = temp_root();
    let dir = create(root.path().join("7")).expect("created");
    ContainerRecord::new(ContainerId::new("last").expect("an id"), 1, [2; 16], 3).write(&dir.record).expect("written");
    (&dir.logs[1]).write_all(b"a secret").expect("written");
    ContainerRecord::blank(&dir.record).expect("blanked");
    let reused = clean(dir.path, true).expect("cleaned").expect("reusable");
    assert_eq!(ContainerRecord::read(&reused.record).expect("read"), None);
    assert_eq!(fs::read(reused.path.path.join(FILES[1])).expect("read"), b"");
    (&reused.logs[1]).write_all(b"next").expect("written at its beginning");
    assert_eq!(fs::read(reused.path.path.join(FILES[1])).expect("read"), b"next");
}

#[test]
fn an_exposed_directory_is_never_reused() {
    let root = temp_root();
    let dir = create(root.path().join("7")).expect("created");
    let reader = File::open(dir.path.expose().join(FILES[0])).expect("open");
    assert!(clean(dir.path, true).expect("cleaned").is_none());
    assert_eq!(numbers_in(root.path()), [0; 0]);
    drop(reader);
    let existing = create(root.path().join("8")).expect("created").path.path;
    let cleaned = clean(DirHandle::existing(existing), true).expect("cleaned");
    assert!(cleaned.is_none(), "an earlier runtime may have exposed it");
}

#[test]
fn released_directories_are_cleaned_even_when_none_can_be_created() {
    let root = temp_root();
    let inside = root.path().join("inside");
    fs::create_dir(&inside).expect("created");
    let pool = ContainerDirPool::start(&inside).expect("started");
    while pool.shared.lock().ready.len() < READY_TARGET {
        std::thread::yield_now();
    }
    let released = pool.acquire().expect("a directory").path;
    let _kept = pool.acquire().expect("another");
    fs::rename(&inside, root.path().join("elsewhere")).expect("moved");
    pool.release(released).expect("released");
    pool.flush();
    assert!(pool.shared.lock().released.is_empty());
}

#[test]
fn numbering_continues_after_an_earlier_runtime() {
    let root = temp_root();
    fs::create_dir(root.path().join("41")).expect("created");
    let pool = ContainerDirPool::start(root.path()).expect("started");
    // Directories that this pool prepares are not among the existing ones.
    let existing: Vec<PathBuf> = pool.existing().into_iter().map(|dir| dir.path).collect();
    assert_eq!(existing, [root.path().join("41")]);
    let name = pool.acquire().expect("a directory").path.path.file_name().expect("a name").to_owned();
    assert!(name.to_str().and_then(|name| name.parse::<u64>().ok()).is_some_and(|number| number > 41));
}

#[test]
fn a_failed_creation_names_the_path_and_leaves_nothing() {
    let root = temp_root();
    let path = root.path().join("missing/7");
    match create(path.clone()) {
        Err(Error::State { path: named, .. }) => assert_eq!(named, path),
        other => panic!("{other:?}"),
    }
    assert_eq!(numbers_in(root.path()), [0; 0]);
}

#[test]
fn an_existing_directory_is_never_taken_over() {
    let root = temp_root();
    let path = root.path().join("7");
    drop(create(path.clone()).expect("created"));
    assert!(create(path.clone()).is_err());
    assert!(path.join(RECORD).exists());
}
