//! Runs every fuzz function on its seeds and on mutations of them, as an ordinary test, so that
//! regressions are caught without the fuzzer.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a test program")]

use std::{fs, path::Path};

use pawl_fuzz_bodies::{key, policy, reply, request, review};
use proptest::{
    prelude::*,
    sample::Index,
    test_runner::{Config, TestRunner},
};

/// The number of mutated inputs for each target.
const CASES: u32 = 3_000;

fn load_seeds(target: &str) -> Vec<Vec<u8>> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../seeds")
        .join(target);
    let files = fs::read_dir(&dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));

    let mut paths: Vec<_> = files.map(|file| file.unwrap().path()).collect();
    paths.sort();
    paths.iter().map(|path| fs::read(path).unwrap()).collect()
}

/// One edit to an input. The first field of each variant is the position of the edit.
#[derive(Clone, Debug)]
enum Mutation {
    /// Overwrites one byte.
    Set(Index, u8),
    Insert(Index, Vec<u8>),
    /// Removes up to this many bytes.
    Remove(Index, usize),
    /// Repeats a range, given by its length and the number of extra copies.
    Repeat(Index, usize, usize),
    Truncate(Index),
    /// Replaces the tail with that of another seed, given by its index and an offset into it.
    Splice(Index, Index, Index),
}

fn any_mutation() -> impl Strategy<Value = Mutation> {
    let words = prop::sample::select(vec![
        "\r\n",
        "\n",
        "\0",
        "%",
        "*",
        "{",
        "}",
        "[",
        "]",
        "\"",
        ":",
        ",",
        " ",
        "-",
        "0",
        "1",
        "-1",
        "~",
        "null",
        "true",
        "\u{feff}",
        "ä",
        "18446744073709551616",
        "1e999",
        "$-1\r\n",
        "..",
        "/",
        "\\ud800",
    ]);
    let piece = prop_oneof![
        3 => words.prop_map(|word| word.as_bytes().to_vec()),
        1 => prop::collection::vec(any::<u8>(), 1..8),
    ];

    let at = any::<Index>;
    prop_oneof![
        (at(), any::<u8>()).prop_map(|(at, byte)| Mutation::Set(at, byte)),
        (at(), piece).prop_map(|(at, piece)| Mutation::Insert(at, piece)),
        (at(), 1_usize..16).prop_map(|(at, length)| Mutation::Remove(at, length)),
        (at(), 1_usize..64, 1_usize..40)
            .prop_map(|(at, length, times)| Mutation::Repeat(at, length, times)),
        at().prop_map(Mutation::Truncate),
        (at(), at(), at()).prop_map(|(at, seed, from)| Mutation::Splice(at, seed, from)),
    ]
}

fn apply_mutation(mut input: Vec<u8>, mutation: &Mutation, seeds: &[Vec<u8>]) -> Vec<u8> {
    let position = |at: &Index, input: &[u8]| at.index(input.len() + 1);
    match mutation {
        Mutation::Set(at, byte) => {
            let at = position(at, &input);
            if let Some(existing) = input.get_mut(at) {
                *existing = *byte;
            }
        }
        Mutation::Insert(at, piece) => {
            let at = position(at, &input);
            input.splice(at..at, piece.iter().copied());
        }
        Mutation::Remove(at, length) => {
            let at = position(at, &input);
            input.drain(at..input.len().min(at + length));
        }
        Mutation::Repeat(at, length, times) => {
            let at = position(at, &input);
            let end = input.len().min(at + length);
            let piece = input[at..end].repeat(*times);
            input.splice(at..at, piece);
        }
        Mutation::Truncate(at) => input.truncate(position(at, &input)),
        Mutation::Splice(at, seed, from) => {
            let other = &seeds[seed.index(seeds.len())];
            input.truncate(position(at, &input));
            input.extend_from_slice(&other[position(from, other)..]);
        }
    }
    input
}

fn run_target(target: &str, body: fn(&[u8])) {
    let seeds = load_seeds(target);
    assert!(seeds.len() >= 5, "{target} has seeds");
    for seed in &seeds {
        body(seed);
    }

    let config = Config {
        cases: CASES,
        failure_persistence: None,
        ..Config::default()
    };
    let mutated = (any::<Index>(), prop::collection::vec(any_mutation(), 1..6)).prop_map(
        |(seed, mutations)| {
            let first = seeds[seed.index(seeds.len())].clone();
            mutations.iter().fold(first, |input, mutation| {
                apply_mutation(input, mutation, &seeds)
            })
        },
    );

    let result = TestRunner::new(config).run(&mutated, |input| {
        body(&input);
        Ok(())
    });
    if let Err(error) = result {
        panic!("{target}: {error}");
    }
}

#[test]
fn requests() {
    run_target("request", request);
}

#[test]
fn keys_and_patterns() {
    run_target("key", key);
}

#[test]
fn policies() {
    run_target("policy", policy);
}

#[test]
fn reviews() {
    run_target("review", review);
}

#[test]
fn replies() {
    run_target("reply", reply);
}
