//! Every case of [`crate::cases`]: a change of the configuration, a script inside, and what it must print. The table of which section each covers is
//! `runtime/src/oci/CASES.md`, which is checked against the cases.

use std::fmt::Write;

use crate::cases::CASES;
use crate::fixture::{self, Fixture};

/// All cases share one bundle.
#[test]
fn the_inside_shows_what_the_configuration_says() {
    let fixture = fixture::fixture();
    let failed: Vec<String> = CASES.iter().filter_map(|case| fails(&fixture, case)).collect();
    assert!(failed.is_empty(), "{} of {} cases fail:\n{}", failed.len(), CASES.len(), failed.join("\n"));
}

fn fails(fixture: &Fixture, case: &crate::cases::Case) -> Option<String> {
    let mut config = fixture.config(case.script);
    (case.change)(&mut config);
    let output = fixture.run(&config);
    let want = case.want.trim();
    fixture.check_nothing_left();
    let good = match want.strip_prefix("refused: ") {
        Some(reason) => output.code == 1 && output.err.contains(reason),
        None => output.out.trim() == want,
    };
    (!good).then(|| format!("{} ({}): wanted {want:?}, got {output:?}", case.name, case.section))
}

#[test]
fn the_table_of_sections_is_that_of_the_cases() {
    let mut table = String::from("| section of the specification | case |\n| --- | --- |\n");
    for case in CASES {
        writeln!(table, "| {} | {} |", case.section, case.name).expect("a line");
    }
    let kept = include_str!("../../../../runtime/src/oci/CASES.md");
    let first = kept.split("| test in").next().unwrap_or_default();
    let lines = |text: &str| text.lines().filter(|line| line.starts_with('|')).map(str::to_owned).collect::<Vec<_>>();
    assert_eq!(lines(first), lines(&table), "runtime/src/oci/CASES.md should say:\n{table}");
}
