//! Isolation tests. The program `escape/` makes one forbidden attempt at a time inside a container. Each must fail as listed, and must succeed when only the
//! listed protection is missing. Otherwise the test would prove nothing.
//!
//! `cargo test -p bellows-runtime --test runtime escape:: -- --nocapture` prints the table. Attempts that could harm the machine when they succeed run only in a
//! virtual machine (`BELLOWS_IN_VM=1`).

mod bombs;
mod executable;
mod more;
mod names;
mod network;
mod rows;
mod world;

use rows::{ATTEMPTS, Attempt, AttemptResult, Control};
use world::TestRuntime;

#[test]
fn every_attempt_fails_as_listed() {
    let world = TestRuntime::new(&[]);
    let wrong: Vec<String> = ATTEMPTS.iter().filter_map(|row| against(row, row.met, &world)).collect();
    world.end();
    assert!(wrong.is_empty(), "unexpected results:\n{}", wrong.join("\n"));
}

#[test]
fn every_attempt_succeeds_without_its_protection() {
    let mut wrong = Vec::new();
    let mut left: Vec<&Attempt> = ATTEMPTS.iter().collect();
    while let Some(first) = left.first().copied() {
        let (same, others) = left.iter().partition::<Vec<&Attempt>, _>(|row| row.control.is_run_as(&first.control));
        left = others;
        match first.control {
            Control::Without(protections) => wrong.extend(without(protections, &same)),
            Control::InMachine(protections) if world::in_machine() => wrong.extend(without(protections, &same)),
            Control::Outside => wrong.extend(outside(&same)),
            Control::InMachine(_) => {
                same.iter().for_each(|row| println!("{}: its control runs in a virtual machine only", row.name));
            }
        }
    }
    assert!(wrong.is_empty(), "attempts that fail even without protection:\n{}", wrong.join("\n"));
}

fn without(protections: &[bellows_runtime::launch::Protection], rows: &[&Attempt]) -> Vec<String> {
    let world = TestRuntime::new(protections);
    let wrong = rows.iter().filter_map(|row| against(row, AttemptResult::Got, &world)).collect();
    world.end();
    wrong
}

/// Makes the attempts as ordinary processes, without a container.
fn outside(rows: &[&Attempt]) -> Vec<String> {
    let world = TestRuntime::new(&[]);
    let wrong = rows.iter().filter(|row| row.missing().is_none()).filter_map(|row| {
        let seen = world.outside(row);
        println!("{:<24} outside                                  {seen:?}", row.name);
        (seen != AttemptResult::Got).then(|| format!("{} outside: {seen:?}", row.name))
    });
    let wrong = wrong.collect();
    world.end();
    wrong
}

/// Returns a message if an attempt does not end as expected.
fn against(row: &Attempt, expected: AttemptResult, world: &TestRuntime) -> Option<String> {
    if let Some(missing) = row.missing() {
        println!("{:<24} not tried: this machine has no {missing}", row.name);
        return None;
    }
    let seen = world.inside(row);
    println!("{:<24} {:<40} {seen:?}", row.name, world.what_is_missing());
    (seen != expected).then(|| format!("{} {}: {seen:?} instead of {expected:?}", row.name, world.what_is_missing()))
}
