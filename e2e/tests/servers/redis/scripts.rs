//! Tests each Lua script in isolation, by calling `EVAL` with plain arguments.

use std::{collections::BTreeSet, sync::LazyLock};

use pawl_backends::redis::scripts::{
    ABANDON, ACQUIRE, INSPECT, PROBE, RAISE_TOKEN, RELEASE, RENEW, REPAIR, Script, UNDO_GRANT,
};
use pawl_e2e::server::redis::RedisServer;

use super::fixture::start_server;

/// How far a time in a reply may be from the expected one.
const TOLERANCE_MS: i64 = 5_000;

/// The first argument of every script: how long the head is kept, here one day.
const KEEP_TOKENS_MS: &str = "86400000";

/// The suffixes of a lock's two Redis keys: its head and its entries.
const LOCK_SUFFIXES: [&str; 2] = ["", ":e"];

/// Returns the script that has this name in [`CASES`], and the suffixes of its Redis keys.
fn find_script(name: &str) -> (&'static LazyLock<Script>, &'static [&'static str]) {
    match name {
        "acquire" => (&ACQUIRE, &LOCK_SUFFIXES),
        "release" => (&RELEASE, &LOCK_SUFFIXES),
        "renew" => (&RENEW, &LOCK_SUFFIXES),
        "abandon" => (&ABANDON, &LOCK_SUFFIXES),
        "undo_grant" => (&UNDO_GRANT, &LOCK_SUFFIXES),
        "raise_token" => (&RAISE_TOKEN, &LOCK_SUFFIXES),
        "repair" => (&REPAIR, &LOCK_SUFFIXES),
        "inspect" => (&INSPECT, &LOCK_SUFFIXES),
        "probe" => (&PROBE, &LOCK_SUFFIXES),
        other => panic!("there is no script {other}"),
    }
}

/// Named sequences of calls. Each call is written as `SCRIPT ARGUMENTS = REPLY`, without the first
/// argument, which is always [`KEEP_TOKENS_MS`]. The notation uses:
/// - `,` for a space within an argument, and `/` for a line break in the reply,
/// - `@` for the server's clock in milliseconds, optionally with an offset as in `@+60000`,
/// - `~N` for a time that may differ from N by [`TOLERANCE_MS`].
///
/// An attempt is `STATE,MODE,TTL,ID,CHANNEL,OWNER ORDER,DELAY[,AGE,ENTRY_TTL,SEQUENCE] [PROPOSED]`.
/// The scripts in `backends/src/redis/scripts` describe these fields and their replies.
const CASES: &[(&str, &[&str])] = &[
    (
        "an exclusive hold",
        &[
            "acquire 0,x,60000,aa,c1,me fifo,0 = granted @ 0",
            "acquire 0,x,60000,aa,c1,me fifo,0 = granted @ 0",
            "acquire 0,x,60000,bb,c2,you fifo,0 = busy hold 0 ~60000 x @ ~0 ~60000 0 aa me",
            "inspect = 0 / x @ ~0 ~60000 0 aa me",
            "release bb 0 = 0",
            // These calls name another grant.
            "renew 7,x,60000,aa,c1,me = ended",
            "release aa 7 = 0",
            "release aa 0 = 1",
            "release aa 0 = 0",
            "inspect = 0",
        ],
    ),
    (
        "shared holds",
        &[
            "acquire 0,s,60000,aa,c1,me fifo,0 = granted @ 0",
            "acquire 0,s,30000,bb,c2,you fifo,0 = granted @ @",
            "acquire 0,x,60000,cc,c2,you fifo,0 = busy hold 0 ~60000 s @ ~0 ~60000 0 aa me",
            "release aa 0 = 1",
            "acquire 0,x,60000,cc,c2,you fifo,0 = busy hold 0 ~30000 s @ ~0 ~30000 0 bb you",
            "release bb 0 = 1",
            "acquire 0,x,60000,cc,c2,you fifo,0 = granted @ @",
        ],
    ),
    (
        "the queue",
        &[
            "acquire 0,x,60000,aa,c1,me fifo,0 = granted @ 0",
            "acquire 0,x,60000,bb,c2,you fifo,0,0,60000,0 = busy hold 0 ~60000 x @ ~0 ~60000 0 aa me",
            // This waiter arrived earlier, so it is first in the queue.
            "acquire 0,x,60000,cc,c2,them fifo,0,20000,60000,0 = busy hold 0 ~60000 x @ ~0 ~60000 0 aa me",
            "renew 0,x,60000,aa,c1,me = extended 0 x ~20000",
            "release aa 0 0,x,60000,dd,c1,me fifo,0 = 1 busy queue 2 ~60000",
            "acquire 0,x,60000,bb,c2,you fifo,0,0,60000,0 = busy queue 1 ~60000",
            "acquire 0,x,60000,cc,c2,them fifo,0,20000,60000,0 = granted @ @ x ~0",
            "inspect = 1 / x @ ~0 ~60000 0 cc them",
        ],
    ),
    (
        "a release with the next attempt",
        &[
            "acquire 0,x,60000,aa,c1,me fifo,0 = granted @ 0",
            "release aa 0 0,x,60000,bb,c1,me fifo,0 = 1 granted @ @",
            "release bb 0 = 1",
        ],
    ),
    (
        "a renewal",
        &[
            "renew 0,x,60000,aa,c1,me = ended",
            "acquire 0,x,10000,aa,c1,me fifo,0 = granted @ 0",
            "renew 0,x,60000,aa,c1,me = extended 0",
            "inspect = 0 / x @ ~0 ~60000 0 aa me",
            "renew 0,x,60000,aa,c1,next,owner = extended 0",
            "inspect = 0 / x @ ~0 ~60000 0 aa next owner",
            "renew 0,clock,x,60000,aa,c1,me = extended @",
            // A proposed token is clamped to within one minute of the server's clock.
            "renew 0,8000000000000,x,60000,aa,c1,me = extended @+60000",
            // A vacant hold changes its state, and keeps its token.
            "renew 0,state2,x,60000,aa,c1,me = extended 0",
            "inspect = 0 / x @+60000 ~0 ~60000 2 aa me",
            "renew 0,state0,x,60000,aa,c1,me = extended 0",
            // A renewal never shortens a hold.
            "renew 0,x,10000,aa,c1,me = extended 0",
            "inspect = 0 / x @+60000 ~0 ~60000 0 aa me",
        ],
    ),
    (
        "an abandoned attempt",
        &[
            "acquire 0,x,60000,aa,c1,me fifo,0 = granted @ 0",
            "abandon aa 60000 = settled",
            "inspect = 0",
            "acquire 0,x,60000,aa,c1,me fifo,0 = busy abandoned",
            "acquire 0,x,60000,bb,c1,me fifo,0 = granted @ @",
        ],
    ),
    (
        "a hold that may be idle",
        &[
            "acquire 1,x,60000,aa,c1,me fifo,0 = granted @ 0",
            "acquire 0,x,60000,bb,c2,you fifo,0 = busy hold 0 ~60000 x @ ~0 ~60000 1 aa me",
            "inspect = 0 / x @ ~0 ~60000 1 aa me",
        ],
    ),
    (
        "a grant without a majority",
        &[
            "acquire 0,x,60000,aa,c1,me any,0 @ = granted @ 0",
            "undo_grant aa = 1",
            "undo_grant aa = 0",
            "acquire 0,x,60000,aa,c1,me any,0 @+20000 = granted @+20000 @",
        ],
    ),
    (
        "a larger token",
        &[
            "raise_token aa 7000000000000 = 0",
            "acquire 0,x,60000,aa,c1,me any,0 = granted @ 0",
            "raise_token aa 7000000000000 = 7000000000000",
            "raise_token aa 7000000000000 = 7000000000000",
            // Another hold may already have the smaller token.
            "raise_token aa 6000000000000 = 7000000000001.01",
            "raise_token aa 7000000000001.05 = 7000000000001.05",
            // A whole millisecond and its blocks overlap.
            "raise_token aa 7000000000001 = 7000000000001.06",
            "raise_token aa 7000000000002 = 7000000000002",
            "raise_token aa 7000000000002.09 = 7000000000003.01",
        ],
    ),
    (
        "the last token after a repair",
        &[
            "repair 0,s,60000,aa,c1,me 7000000000000.05 0 60000 = 7000000000000.05",
            "repair 0,s,60000,bb,c1,me 7000000000000.03 0 50000 = 7000000000000.03",
            "acquire 0,s,60000,cc,c1,me any,0 = granted 7000000000000.06 7000000000000.05",
            "acquire 0,s,60000,bb,c1,me any,0 = granted 7000000000000.03 0",
            "repair 0,s,60000,dd,c1,me 7000000000000 0 60000 = 7000000000000",
            "repair 0,s,60000,ee,c1,me 7000000000000.09 0 60000 = 7000000000000.09",
            "acquire 0,s,60000,ff,c1,me any,0 = granted 7000000000001.01 7000000000000",
        ],
    ),
    ("the probe", &["probe c1 = @ 1"]),
];

/// Returns the time that `@` or `@+OFFSET` stands for, or `None` for any other word.
fn parse_time(word: &str, now: i64) -> Option<i64> {
    let offset = word.strip_prefix('@')?;
    Some(now + offset.parse().unwrap_or(0))
}

fn word_matches(expected: &str, word: &str, now: i64) -> bool {
    let time = expected
        .strip_prefix('~')
        .map(|time| time.parse().unwrap())
        .or_else(|| parse_time(expected, now));
    match time {
        // A token may be a block of its millisecond.
        Some(time) => word
            .split_once('.')
            .map_or(word, |(millis, _)| millis)
            .parse()
            .is_ok_and(|number: i64| (number - time).abs() <= TOLERANCE_MS),
        None => expected == word,
    }
}

fn server_time_ms(server: &RedisServer) -> i64 {
    let (seconds, micros): (i64, i64) = server.run(&["TIME"]);
    seconds * 1_000 + micros / 1_000
}

#[test]
fn each_script_replies_as_documented() {
    let server = start_server(&[]);
    let mut tested = BTreeSet::new();

    for (number, (case, calls)) in CASES.iter().enumerate() {
        for call in *calls {
            let now = server_time_ms(&server);
            let (invocation, expected_reply) = call.split_once(" = ").unwrap();
            let mut words = invocation.split(' ');
            let name = words.next().unwrap();
            tested.insert(name);
            let (script, suffixes) = find_script(name);

            let mut command = vec![
                "EVAL".to_owned(),
                script.source().to_owned(),
                suffixes.len().to_string(),
            ];
            command.extend(
                suffixes
                    .iter()
                    .map(|suffix| format!("pawl:{{table|{number}}}{suffix}")),
            );
            command.push(KEEP_TOKENS_MS.to_owned());
            command.extend(words.map(|word| {
                parse_time(word, now).map_or(word.replace(',', " "), |time| time.to_string())
            }));
            let command: Vec<&str> = command.iter().map(String::as_str).collect();

            let reply = server.run::<String>(&command).replace('\n', " / ");
            let reply: Vec<&str> = reply.split(' ').collect();
            let expected: Vec<&str> = expected_reply.split(' ').collect();
            let is_match = reply.len() == expected.len()
                && expected
                    .iter()
                    .zip(&reply)
                    .all(|(expected, word)| word_matches(expected, word, now));
            assert!(is_match, "{case}: {call}\n replied {reply:?}");
        }
    }

    assert_eq!(
        tested.len(),
        9,
        "each script of `find_script` needs a case: {tested:?}"
    );
}
