//! Runs each check on the inputs in `fuzz/seeds`, and on mutations of them that are the same in every run.

use std::path::Path;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const MUTATIONS: usize = 4_000;
/// Separators, and bytes that parsers treat differently.
const TOKENS: [&[u8]; 16] =
    [b"\r\n", b"\r", b"\n", b" ", b"\t", b"\0", b":", b";", b",", b"\"", b"0", b"1", b"f", b"\xff", b"|", b"^"];

fn seeds(target: &str) -> Vec<Vec<u8>> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/seeds").join(target);
    let read = |entry: std::io::Result<std::fs::DirEntry>| std::fs::read(entry?.path());
    let seeds: std::io::Result<Vec<_>> = std::fs::read_dir(folder).expect("the target has seeds").map(read).collect();
    let mut seeds = seeds.expect("readable seeds");
    seeds.sort();
    seeds
}

fn mutate(input: &mut Vec<u8>, seeds: &[Vec<u8>], random: &mut StdRng) {
    let at = random.random_range(0..=input.len());
    let end = input.len().min(at + random.random_range(0..3));
    let other = &seeds[random.random_range(0..seeds.len())];
    let from = random.random_range(0..other.len());
    let inserted = match random.random_range(0..5) {
        0 => Vec::new(),
        1 => vec![random.random()],
        2 => TOKENS[random.random_range(0..TOKENS.len())].to_vec(),
        3 => other[from..other.len().min(from + random.random_range(1..40))].to_vec(),
        _ => return input.iter_mut().take(1).for_each(|first| *first = random.random()),
    };
    input.splice(at..end, inserted);
}

fn run(target: &str, check: fn(&[u8]) -> usize) {
    let seeds = seeds(target);
    let mut random = StdRng::seed_from_u64(1);
    let mutated = (0..MUTATIONS).map(|number| {
        let mut input = seeds[number % seeds.len()].clone();
        (0..=number % 3).for_each(|_| mutate(&mut input, &seeds, &mut random));
        input
    });
    let checked = |input: Vec<u8>| {
        std::panic::catch_unwind(|| check(&input)).unwrap_or_else(|_| panic!("input: {}", input.escape_ascii()))
    };
    let compared: usize = seeds.iter().cloned().chain(mutated).map(checked).sum();
    assert!(compared > MUTATIONS / 20, "only {compared} messages were valid enough to be compared");
}

#[test]
fn http1_requests_are_framed_as_by_hyper() {
    run("http1_request", super::http1_request);
}

#[test]
fn http1_responses_are_framed_as_by_hyper() {
    run("http1_response", super::http1_response);
}

#[test]
fn an_http2_request_becomes_one_http1_request() {
    run("http2_request", super::http2_request);
}

#[test]
fn an_http2_response_becomes_one_http1_response() {
    run("http2_response", super::http2_response);
}

#[test]
fn proxy_headers_are_read_as_by_another_parser() {
    run("proxy_header", super::proxy_header);
}
