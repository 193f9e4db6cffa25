//! Runs every command in `docs/demos.md` against real servers, and compares its output with the
//! output on that page. The whole page runs twice on the same store.
//!
//! The page uses well-known ports, so it runs in its own network, PID and mount namespaces. When
//! the first process in the PID namespace exits, the kernel kills all the others.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::{Signal, geteuid};

use crate::support::Running;

/// The line that is printed after each command, to separate their outputs.
const MARK: &str = "=== next ===";
/// The timeout for running the page twice. It allows for a busy machine.
const LIMIT: Duration = Duration::from_mins(12);

/// A command from the page, with its line number and expected output.
#[derive(Debug, PartialEq)]
struct Example {
    line: usize,
    command: String,
    says: Vec<String>,
}

/// Extracts the commands from all `console` blocks. A line that starts with `> ` continues the
/// previous command.
fn examples(page: &str) -> Vec<Example> {
    let mut examples: Vec<Example> = Vec::new();
    let mut is_block = false;
    for (at, line) in page.lines().enumerate() {
        if line.starts_with("```") {
            assert!(
                is_block || line == "```console",
                "line {}: a block that is not run",
                at + 1
            );
            is_block = !is_block;
        } else if is_block && let Some(command) = line.strip_prefix("$ ") {
            examples.push(Example {
                line: at + 1,
                command: command.to_owned(),
                says: Vec::new(),
            });
        } else if is_block {
            let last = examples.last_mut().expect("a block begins with a command");
            match line.strip_prefix("> ") {
                Some(more) if last.says.is_empty() => {
                    last.command = [last.command.as_str(), more].join("\n");
                }
                _ => last.says.push(line.to_owned()),
            }
        }
    }
    examples
}

/// Returns whether a line of output matches the expected line, in which `…` matches any text.
fn is_line(said: &str, expected: &str) -> bool {
    let mut parts = expected.split('…');
    let first = parts.next().unwrap_or_default();
    let Some(mut rest) = said.strip_prefix(first) else {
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
fn are_lines(said: &[&str], expected: &[String]) -> bool {
    match (said, expected) {
        (said, [expected, rest @ ..]) if expected == "…" => {
            (0..=said.len()).any(|skipped| are_lines(&said[skipped..], rest))
        }
        ([said, others @ ..], [expected, rest @ ..]) => {
            is_line(said, expected) && are_lines(others, rest)
        }
        (said, expected) => said.is_empty() && expected.is_empty(),
    }
}

#[test]
fn the_page_is_parsed_and_compared() {
    let page = "text\n```console\n$ for i in 1 2; do\n>   echo $i\n> done\n1\n…\n$ true\n```\n";
    let [echo, _] = &examples(page)[..] else {
        panic!("two commands");
    };
    assert_eq!(
        (echo.line, echo.command.as_str()),
        (3, "for i in 1 2; do\n  echo $i\ndone")
    );

    for (said, is_so) in [
        (&["1", "2"][..], true),
        (&["1"], true),
        (&["2", "1"], false),
    ] {
        assert_eq!(are_lines(said, &echo.says), is_so, "{said:?}");
    }

    for (said, expected, is_so) in [
        ("a b c", "a…c", true),
        ("a b c", "a…b…", true),
        ("a b c", "a…c…b", false),
        ("a b c", "a b", false),
        ("ab", "ab…", true),
        ("ab", "…ab…b", false),
    ] {
        assert_eq!(is_line(said, expected), is_so, "{said} {expected}");
    }
}

#[tokio::test]
async fn every_command_has_the_output_of_the_page() {
    let page = include_str!("../../../docs/demos.md");
    let examples = examples(page);

    let folder = place();
    let commands = examples.iter().map(|example| &example.command);
    let script: Vec<String> = commands.map(|c| format!("{c}\necho '{MARK}'\n")).collect();
    let script = script.concat();
    std::fs::write(folder.path().join("page.sh"), script).unwrap();

    let said = run_twice(folder.path()).await;

    for (round, said) in ["the first time", "the second time"].iter().zip(said) {
        let mark = format!("{MARK}\n");
        let mut parts = said.split(&mark);
        for Example {
            line,
            command,
            says,
        } in &examples
        {
            let part = parts.next().unwrap_or_default();
            // Ignore the shell's messages about processes that the commands kill.
            let lines: Vec<&str> = part
                .lines()
                .filter(|l| !l.contains("page.sh: line"))
                .collect();

            assert!(
                are_lines(&lines, says),
                "docs/demos.md, line {line}, {round}:\n$ {command}\n--- actual ---\n{part}--- expected ---\n{}\n--- full output ---\n{said}",
                says.join("\n")
            );
        }
    }
}

/// Creates a working directory with copies of the programs. If this process is root, the directory
/// belongs to the user `postgres`, because Postgres refuses to run as root.
fn place() -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    let demo = Path::new(env!("CARGO_BIN_EXE_pawl-demo"));
    std::fs::create_dir(folder.path().join("bin")).unwrap();
    for program in [demo.to_owned(), demo.with_file_name("pawl-sidecar")] {
        let name = program.file_name().unwrap().to_str().unwrap();
        assert!(
            program.is_file(),
            "this test needs {}: cargo build -p {name}",
            program.display()
        );
        std::fs::copy(&program, folder.path().join("bin").join(name)).unwrap();
    }

    if geteuid().is_root() {
        std::fs::set_permissions(folder.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
        let given = Command::new("chown")
            .args(["-R", "postgres"])
            .arg(folder.path())
            .status();
        assert!(
            given.unwrap().success(),
            "this test needs Postgres: apt-get install postgresql"
        );
    }

    folder
}

/// Runs the `page.sh` in `dir` twice in new namespaces, and returns the output of each run.
async fn run_twice(folder: &Path) -> [String; 2] {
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
        .env("PATH", format!("{}:{path}", folder.join("bin").display()))
        .env("HOME", folder)
        .env("TMPDIR", folder)
        .env("LC_ALL", "C.UTF-8")
        .current_dir(folder)
        .stdin(Stdio::null());

    let mut running = Running(
        command
            .spawn()
            .expect("this test needs unshare: apt-get install util-linux"),
    );

    let said = |round: u8| -> PathBuf { folder.join(format!("output.{round}")) };
    let read = |round| std::fs::read_to_string(said(round)).unwrap_or_default();
    let ended = tokio::time::timeout(LIMIT, running.ended_at_last()).await;
    if ended.is_err() {
        running.signal(Signal::KILL);
    }

    let all = [read(1), read(2)];
    assert!(
        ended.is_ok_and(|status| status.success()),
        "{}{}",
        all[0],
        all[1]
    );
    all
}
