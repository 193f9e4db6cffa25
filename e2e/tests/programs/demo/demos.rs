//! Runs every command in `docs/demos.md` against real servers, and compares its output with the
//! output on that page. The whole page runs twice on the same store.
//!
//! The page uses well-known ports, so it runs in its own network, PID and mount namespaces. When
//! the first process in the PID namespace exits, the kernel kills all the others.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use pawl_fixtures::demo::ChildGuard;
use pawl_fixtures::programs::require_built;
use rustix::process::{Signal, geteuid};

/// The line that is printed after each command, to separate their outputs.
const SEPARATOR: &str = "=== next ===";
/// The timeout for running the page twice. It allows for a busy machine.
const PAGE_TIMEOUT: Duration = Duration::from_mins(12);

/// A command from the page, with its line number and expected output.
#[derive(Debug, PartialEq)]
struct ConsoleExample {
    line: usize,
    command: String,
    expected: Vec<String>,
}

/// Extracts the commands from all `console` blocks.
fn parse_examples(page: &str) -> Vec<ConsoleExample> {
    let mut examples: Vec<ConsoleExample> = Vec::new();
    let mut in_block = false;
    for (index, line) in page.lines().enumerate() {
        if line.starts_with("```") {
            assert!(
                in_block || line == "```console",
                "line {}: a block that is not run",
                index + 1
            );
            in_block = !in_block;
        } else if in_block && let Some(command) = line.strip_prefix("$ ") {
            examples.push(ConsoleExample {
                line: index + 1,
                command: command.to_owned(),
                expected: Vec::new(),
            });
        } else if in_block {
            let last = examples.last_mut().expect("a block begins with a command");
            if is_incomplete(&last.command) {
                last.command = [last.command.as_str(), line].join("\n");
            } else {
                last.expected.push(line.to_owned());
            }
        }
    }
    examples
}

/// Returns whether a command has an open here-document or loop.
fn is_incomplete(command: &str) -> bool {
    let first_line = command.lines().next().unwrap_or_default();
    (first_line.ends_with("<<END") && !command.ends_with("\nEND"))
        || (first_line.ends_with("; do") && !command.contains("\ndone"))
}

/// Returns whether a line of output matches the expected line, in which `…` matches any text.
fn line_matches(actual: &str, expected: &str) -> bool {
    let mut parts = expected.split('…');
    let first = parts.next().unwrap_or_default();
    let Some(mut rest) = actual.strip_prefix(first) else {
        return false;
    };

    let mut parts: Vec<&str> = parts.collect();
    let Some(last) = parts.pop() else {
        return rest.is_empty();
    };

    for part in parts {
        match rest.split_once(part) {
            Some((_, after)) => rest = after,
            None => return false,
        }
    }
    rest.ends_with(last)
}

/// Returns whether all lines of output match. An expected line that consists of `…` matches any
/// number of lines.
fn lines_match(actual: &[&str], expected: &[String]) -> bool {
    match (actual, expected) {
        (actual, [expected, rest @ ..]) if expected == "…" => {
            (0..=actual.len()).any(|skipped| lines_match(&actual[skipped..], rest))
        }
        ([actual, others @ ..], [expected, rest @ ..]) => {
            line_matches(actual, expected) && lines_match(others, rest)
        }
        (actual, expected) => actual.is_empty() && expected.is_empty(),
    }
}

#[test]
fn the_page_is_parsed_and_compared() {
    let page = "text\n```console\n$ for i in 1 2; do\n  echo $i\ndone\n1\n…\n$ true\n```\n";
    let [echo, _] = &parse_examples(page)[..] else {
        panic!("two commands");
    };
    assert_eq!(
        (echo.line, echo.command.as_str()),
        (3, "for i in 1 2; do\n  echo $i\ndone")
    );

    for (actual, should_match) in [
        (&["1", "2"][..], true),
        (&["1"], true),
        (&["2", "1"], false),
    ] {
        assert_eq!(
            lines_match(actual, &echo.expected),
            should_match,
            "{actual:?}"
        );
    }

    for (actual, expected, should_match) in [
        ("a b c", "a…c", true),
        ("a b c", "a…b…", true),
        ("a b c", "a…c…b", false),
        ("a b c", "a b", false),
        ("ab", "ab…", true),
        ("ab", "…ab…b", false),
    ] {
        assert_eq!(
            line_matches(actual, expected),
            should_match,
            "{actual} {expected}"
        );
    }
}

mod privileged {
    use super::*;

    #[tokio::test]
    #[ignore = "runs all ten demos twice"]
    async fn every_command_prints_the_documented_output() {
        let page = include_str!("../../../../docs/demos.md");
        let examples = parse_examples(page);

        let dir = create_work_dir();
        let commands = examples.iter().map(|example| &example.command);
        let script: Vec<String> = commands
            .map(|c| format!("{c}\necho '{SEPARATOR}'\n"))
            .collect();
        let script = script.concat();
        std::fs::write(dir.path().join("page.sh"), script).unwrap();

        let output = run_twice(dir.path()).await;

        for (round, output) in ["the first time", "the second time"].iter().zip(output) {
            let separator = format!("{SEPARATOR}\n");
            let mut parts = output.split(&separator);
            for ConsoleExample {
                line,
                command,
                expected,
            } in &examples
            {
                let part = parts.next().unwrap_or_default();
                // Ignore the shell's messages about processes that the commands kill.
                let lines: Vec<&str> = part
                    .lines()
                    .filter(|l| !l.contains("page.sh: line"))
                    .collect();

                assert!(
                    lines_match(&lines, expected),
                    "docs/demos.md, line {line}, {round}:\n$ {command}\n--- actual ---\n{part}--- expected ---\n{}\n--- full output ---\n{output}",
                    expected.join("\n")
                );
            }
        }
    }
}

/// Creates a working directory with copies of the programs. If this process is root, the directory
/// belongs to the user `postgres`, because Postgres refuses to run as root.
fn create_work_dir() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("bin")).unwrap();
    for name in ["pawl-demo", "pawl-sidecar"] {
        std::fs::copy(require_built(name), dir.path().join("bin").join(name)).unwrap();
    }

    if geteuid().is_root() {
        std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
        let status = Command::new("chown")
            .args(["-R", "postgres"])
            .arg(dir.path())
            .status();
        assert!(
            status.unwrap().success(),
            "this test needs Postgres: apt-get install postgresql"
        );
    }

    dir
}

/// Runs the `page.sh` in `dir` twice in new namespaces, and returns the output of each run.
async fn run_twice(dir: &Path) -> [String; 2] {
    let mut command = Command::new("unshare");
    let as_user: &[&str] = if geteuid().is_root() {
        &[
            "setpriv",
            "--reuid=postgres",
            "--regid=postgres",
            "--clear-groups",
        ]
    } else {
        command.args(["--user", "--map-current-user", "--keep-caps"]);
        &[]
    };
    command.args([
        "--net",
        "--pid",
        "--mount-proc",
        "--fork",
        "--kill-child",
        "--",
    ]);
    let twice =
        "ip link set lo up && for round in 1 2; do \"$@\" bash page.sh > output.$round 2>&1; done";
    command.args(["sh", "-c", twice, "sh"]).args(as_user);

    let path = std::env::var("PATH").unwrap_or_default();
    command
        .env_clear()
        .env("PATH", format!("{}:{path}", dir.join("bin").display()))
        .env("HOME", dir)
        .env("TMPDIR", dir)
        .env("LC_ALL", "C.UTF-8")
        .current_dir(dir)
        .stdin(Stdio::null());

    let mut child = ChildGuard(
        command
            .spawn()
            .expect("this test needs unshare: apt-get install util-linux"),
    );

    let output_path = |round: u8| -> PathBuf { dir.join(format!("output.{round}")) };
    let read = |round| std::fs::read_to_string(output_path(round)).unwrap_or_default();
    let result = tokio::time::timeout(PAGE_TIMEOUT, child.wait_without_timeout()).await;
    if result.is_err() {
        child.signal(Signal::KILL);
    }

    let outputs = [read(1), read(2)];
    assert!(
        result.is_ok_and(|status| status.success()),
        "{}{}",
        outputs[0],
        outputs[1]
    );
    outputs
}
