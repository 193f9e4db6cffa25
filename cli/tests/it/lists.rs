//! Long lists, `pawl list --all` and `pawl list --done`.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::TcpListener,
    thread,
};

use pawl_fixtures::{
    cli::{CliFixture, EXIT_USAGE},
    sidecar::TestSidecar,
};
use serde_json::{Value, json};

/// Starts a server that gives these responses in turn. Returns the option that selects it.
fn serve(responses: impl Iterator<Item = (u16, Value)> + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for ((status, body), socket) in responses.zip(listener.incoming()) {
            let mut socket = socket.unwrap();
            let mut lines = BufReader::new(&socket).lines();
            while !lines.next().unwrap().unwrap().is_empty() {}

            let body = body.to_string();
            let length = body.len();
            write!(
                socket,
                "HTTP/1.1 {status} -\r\ncontent-length: {length}\r\n\r\n{body}"
            )
            .unwrap();
        }
    });

    format!("--sidecar http://{address}")
}

/// Like [`serve`], but returns the arguments that list the server's keys.
fn serve_list(responses: impl Iterator<Item = (u16, Value)> + Send + 'static) -> String {
    format!("list --all {}", serve(responses))
}

/// Runs `pawl list --all` against a server that gives these responses in turn, and returns its
/// output.
fn list_from(responses: &[(u16, Value)], exit_code: i32) -> String {
    let arguments = serve_list(Vec::from(responses).into_iter());
    CliFixture::new("").pawl(&arguments).assert_exit(exit_code)
}

fn page(names: &[&str], next_cursor: Option<&str>) -> (u16, Value) {
    let holders = json!([{
        "owner": "pipeline-7",
        "host": "web-2",
        "mode": "exclusive",
        "fencingToken": 1_838_506_218_256_384_u64,
        "heldForMs": 250_000,
    }]);
    let held = |name| json!({ "key": name, "reason": "held", "holders": holders });
    let keys: Value = names.iter().map(held).collect();
    (
        200,
        json!({ "policy": "p", "keys": keys, "nextCursor": next_cursor }),
    )
}

#[test]
fn a_list_that_is_cut_short_says_so_and_all_has_every_key() {
    let sidecar = TestSidecar::start();
    let names: Vec<_> = (0..2_000).map(|number| format!("k/{number:04}")).collect();
    for keys in names.chunks(16) {
        sidecar.acquire("p", &json!({ "keys": keys }).to_string());
    }
    let fixture = CliFixture::new("");
    let list = |args: &str| {
        let url = sidecar.url();
        let line = format!("pawl list --policy p --sidecar {url} {args} > out");
        fixture.shell(&line).assert_exit(0);
        fixture.read("out")
    };

    assert!(list("").contains("only the oldest 1000 of 2000 leases"));
    assert!(!list("k/0007").contains("only the oldest"));

    let all = list("--all");
    assert!(all.starts_with("policy p; held keys: 2000\nKEY     OWNER"));
    let listed: Vec<_> = all.lines().skip(2).map(|row| &row[..6]).collect();
    assert_eq!(listed, names);

    let some: Value = serde_json::from_str(&list("--all k/199 -o json")).unwrap();
    assert_eq!(some["keys"].as_array().unwrap().len(), 10);
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "a debug build needs half a minute on a busy machine"]
fn a_long_list_needs_at_most_five_times_the_memory_of_its_output() {
    use std::time::Duration;

    use pawl_fixtures::wait::wait_for;

    const PAGES: usize = 160;
    const KEYS_PER_PAGE: usize = 250;
    const MEMORY_KIB: usize = 15_000;

    let full_page = |number: usize| {
        let names = (0..KEYS_PER_PAGE).map(|it| format!("tenant/{number:03}/order/{it:04}"));
        let names: Vec<_> = names.collect();
        let names: Vec<_> = names.iter().map(String::as_str).collect();
        page(&names, (number + 1 < PAGES).then_some("next"))
    };

    for format in ["text", "json"] {
        let arguments = serve_list((0..PAGES).map(full_page));
        let fixture = CliFixture::new("");
        let line = format!("ulimit -d {MEMORY_KIB}; pawl {arguments} -o {format} > out");
        let mut list = fixture.shell(&line);
        wait_for("the list")
            .within(Duration::from_mins(3))
            .block_until(|| !list.is_running());
        list.assert_exit(0);

        let output = fixture.read("out");
        assert_eq!(output.matches("tenant/").count(), PAGES * KEYS_PER_PAGE);
        assert!(5 * output.len() >= MEMORY_KIB * 1024, "{}", output.len());
    }
}

#[test]
fn unknown_members_and_reasons_are_accepted_and_passed_on() {
    let holder = json!({ "owner": "ann", "mode": "new_mode", "new": [1] });
    let key = json!({ "key": "k", "reason": "new_reason", "holders": [holder], "new": {} });
    let lease = json!({
        "key": "k", "owner": "ann", "mode": "new_mode", "state": "new_state", "fencingToken": 1,
        "heldForMs": 1, "expiresInMs": 1, "signOfLife": "new_sign", "new": 1,
    });
    let overview = json!({
        "policy": "p", "leases": [lease], "leaseCount": 1, "waiting": [], "waiters": 0, "new": 1,
    });
    let run = json!({ "policy": "p", "key": "k", "occurrence": "v1", "done": true, "new": 1 });

    for (command, response, text) in [
        ("who k", key.clone(), "k is unavailable (new_reason)"),
        ("who --occurrence v1 k", run, "v1 of k is done"),
        (
            "list",
            json!({ "policies": [overview], "new": 1 }),
            "new_sign",
        ),
        (
            "list --all",
            json!({ "policy": "p", "keys": [key], "new": 1 }),
            "new_reason",
        ),
    ] {
        let option = serve(std::iter::repeat((200, response.clone())));
        let output = |format| {
            let arguments = format!("{command} {option} -o {format}");
            CliFixture::new("").pawl(&arguments).assert_exit(0)
        };

        assert!(output("text").contains(text), "{command}");
        assert_eq!(output("json").parse::<Value>().unwrap(), response);
    }
}

#[test]
fn a_key_on_several_pages_is_printed_once() {
    let pages = [
        page(&["b", "c"], Some("1")),
        page(&[], Some("2")),
        page(&["a", "b"], None),
    ];

    let output = list_from(&pages, 0);

    let keys: Vec<_> = output.lines().skip(2).map(|row| &row[..1]).collect();
    assert_eq!(keys, ["a", "b", "c"], "{output}");
}

#[test]
fn a_list_whose_page_fails_prints_no_key() {
    let problem = json!({ "status": 400, "code": "invalid_parameter", "detail": "start it again" });

    let output = list_from(&[page(&["first"], Some("1")), (400, problem)], EXIT_USAGE);

    assert!(
        output.contains("start it again") && !output.contains("first"),
        "{output}"
    );
}

#[test]
fn a_key_can_neither_start_a_line_nor_reverse_one() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let _holder = fixture.start_holder("--owner x\u{202e}y a\u{2028}b", "");

    for args in ["list", "list --all", "who a\u{2028}b"] {
        let output = fixture.pawl(args).assert_exit(0);
        assert!(output.is_ascii(), "{output}");
        assert!(output.contains(r"a\u{2028}b"), "{output}");
    }
}

#[test]
fn the_prefix_may_stand_anywhere_and_is_not_a_pattern() {
    let sidecar = TestSidecar::start();
    let fixture = CliFixture::new("");
    let options = format!("--policy p --sidecar {}", sidecar.url());
    for key in ["p/deploy/a", "p/other"] {
        sidecar.acquire(key, "");
    }

    for args in [
        format!("list --all {options} deploy/"),
        format!("list deploy/ {options} --all"),
    ] {
        let output = fixture.pawl(&args).assert_exit(0);
        assert!(output.contains("held keys: 1\n"), "{output}");
    }

    let mut list = fixture.pawl(&format!("list --all deploy/* {options}"));
    list.assert_exit_with(0, "a prefix is not a pattern");
}

#[test]
fn a_list_with_a_backend_but_no_sidecar_advises_all() {
    let script = "PAWL_BACKEND=memory pawl list";

    let fixture = CliFixture::new("");
    let mut list = fixture.shell(script);

    list.assert_exit_with(EXIT_USAGE, "add --all");
}

#[test]
fn a_missing_permission_is_not_retried() {
    let problem = json!({ "status": 503, "code": "backend_config", "detail": "needs +scan" });

    let output = list_from(&[(503, problem), page(&[], None)], 69);

    assert!(output.contains("needs +scan"), "{output}");
}

#[test]
fn a_page_has_room_for_the_most_holders() {
    let (status, mut body) = page(&["k"], None);
    body["padding"] = "x".repeat(22_000_000).into();

    assert!(list_from(&[(status, body)], 0).contains("held keys: 1"));
}

#[test]
fn done_lists_the_last_success_of_each_job_and_whether_it_counts() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    for (name, key) in [
        ("monday", "jobs/report"),
        ("tuesday", "jobs/report"),
        ("v1", "jobs/migrate"),
        ("v2", "jobs/migrate"),
        ("v1", "other"),
    ] {
        let options = format!("--owner ann --once-for {name} {key}");
        fixture.run(&options, "true").assert_exit(0);
    }
    fixture
        .pawl("forget --occurrence v2 jobs/migrate")
        .assert_exit(0);
    let _holder = fixture.start_holder("jobs/running", "");

    let text = fixture.pawl("list --done jobs/").assert_exit(0);
    let json = fixture.pawl("list --done -j jobs/").assert_exit(0);

    let json: Value = json.parse().unwrap();
    assert_eq!(json["keys"][0]["done"], false, "{json}");
    let at = |row: usize| json["keys"][row]["lastSuccess"]["at"].as_str().unwrap();

    assert!(text.contains("; keys with a mark: 2\n"), "{text}");
    let rows = text.lines().skip(1).map(|row| {
        let mut cells = Vec::from_iter(row.split_whitespace());
        // The age depends on the machine's speed.
        cells.remove(4);
        cells
    });
    let expected = [
        ["KEY", "OCCURRENCE", "DONE", "SUCCEEDED", "OWNER"],
        ["jobs/migrate", "v2", "no", at(0), "ann"],
        ["jobs/report", "tuesday", "yes", at(1), "ann"],
    ];
    assert_eq!(Vec::from_iter(rows), expected);

    fixture.pawl("list --done --all").assert_exit(EXIT_USAGE);
}
