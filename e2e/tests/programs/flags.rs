//! Generates the flag reference and a golden file from each program's `--help` output.

use std::{fmt::Write as _, process::Command};

use expect_test::expect_file;
use pawl_e2e::{chart::repo_root, programs};

/// Returns the output of `--help` for a command such as `pawl run`.
fn help(command: &str) -> String {
    let mut words = command.split(' ');
    let program = programs::find(words.next().unwrap()).expect("build the workspace's programs");

    // Clear the environment, because the help text would show the value of each variable that is
    // set.
    let output = Command::new(program)
        .env_clear()
        .args(words)
        .arg("--help")
        .output()
        .unwrap();
    assert!(output.status.success(), "{command}: {output:?}");

    String::from_utf8(output.stdout).unwrap()
}

/// Returns the names in the `Commands:` section of a help text.
fn subcommands(help: &str) -> impl Iterator<Item = &str> {
    help.lines()
        .skip_while(|line| *line != "Commands:")
        .take_while(|line| !line.is_empty())
        .filter_map(|line| line.strip_prefix("  ")?.split(' ').next())
        .filter(|name| !name.is_empty() && *name != "help")
}

/// Appends one section for a command, and one for each of its subcommands.
fn write_sections(page: &mut String, command: &str) {
    let help = help(command);
    let lines: Vec<_> = help.lines().map(str::trim_end).collect();
    write!(
        page,
        "\n## {command}\n\n```text\n{}\n```\n",
        lines.join("\n")
    )
    .unwrap();

    for subcommand in subcommands(&help) {
        write_sections(page, &format!("{command} {subcommand}"));
    }
}

fn render_page(title: &str, commands: &[&str]) -> String {
    let mut page = format!(
        "<!-- Generated from the output of --help; `make bless` regenerates it. -->\n\
         # {title}\n\n\
         A flag takes precedence over its environment variable.\n"
    );
    for command in commands {
        write_sections(&mut page, command);
    }
    page
}

#[test]
fn golden_flags_for_users() {
    let page = render_page("Flags", &["pawl-sidecar", "pawl"]);
    expect_file![repo_root().join("docs/flags.md")].assert_eq(&page);
}

/// The manual leaves these flags to `--help`, because users set them through the charts.
/// `scripts/lint-docs` reads the golden file, so that it can check flags without a build.
#[test]
fn golden_flags_of_the_operator_and_the_demo() {
    let commands = ["pawl-operator", "pawl-operator check-webhook", "pawl-demo"];
    let page = render_page("Flags of the operator and the demo", &commands);
    expect_file![repo_root().join("e2e/tests/golden/flags.md")].assert_eq(&page);
}
