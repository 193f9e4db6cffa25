//! Tests files and settings with characters that nobody sees. Each works like a clean one, or gets
//! a message that names the character.

use std::{fs, process::Command};

use pawl_fixtures::sidecar::{FREE_PORTS, TestSidecar, sidecar_command};

const POLICY: &str = "apiVersion: pawl.dev/v1alpha1\nkind: LockPolicy\nmetadata: {name: p}\nspec:\n  backend:\n    memory: {}\n";

/// Encodes text as Windows PowerShell's `>` does.
fn utf16(text: &str) -> Vec<u8> {
    let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

fn output_of(command: &mut Command) -> String {
    let output = command.output().unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

fn check(policy: &[u8]) -> String {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("p.yaml"), policy).unwrap();
    output_of(
        sidecar_command()
            .args(["--check", "--policies"])
            .arg(dir.path()),
    )
}

#[test]
fn a_body_may_start_with_a_byte_order_mark() {
    let grant = TestSidecar::start().acquire("p/a", "\u{feff}{\"ttl\":\"7s\"}");
    assert_eq!(grant["ttlMs"], 7000);
}

#[test]
fn a_policy_may_be_utf16_within_the_same_size_limit() {
    let report = check(&utf16(POLICY));
    assert!(report.contains("the policy p is valid"), "{report}");

    let report = check(&utf16(&format!(
        "{POLICY}# {}\nunknown: 1",
        "x".repeat(40_000)
    )));
    assert!(report.contains("longer than 65536 bytes"), "{report}");
}

#[test]
fn an_invalid_value_of_a_policy_is_explained_by_its_invisible_character() {
    let redis = "redis: {url: \"redis://cache:6379\u{200b}\"}";
    let report = check(POLICY.replace("memory: {}", redis).as_bytes());
    let expected = "its value ends with the invisible character U+200B";
    assert!(report.contains(expected), "{report}");
}

#[test]
fn variables_from_a_windows_file_define_the_same_policy() {
    let sidecar = TestSidecar::start_without_files(|command| {
        command.env("PAWL_LOG_LEVEL", "info\r");
        command.env("PAWL_BACKEND", "\u{feff}memory\r");
        command.env("PAWL_SET", " lease.ttl = 7s\r\n \r\nlease.maxTtl=8s\r");
    });

    assert_eq!(sidecar.acquire("-/a", "")["ttlMs"], 7000);
}

#[test]
fn a_refused_setting_is_explained_by_its_invisible_character() {
    let dir = tempfile::tempdir().unwrap();
    let token_file = dir.path().join("token");
    fs::write(&token_file, format!("\u{feff}{}", "a".repeat(32))).unwrap();

    for (name, value, expected) in [
        (
            "PAWL_LOG_FORMAT",
            "json\r",
            "PAWL_LOG_FORMAT ends with a carriage return",
        ),
        (
            "PAWL_UNTRUSTED_POLICIES",
            "true ",
            "PAWL_UNTRUSTED_POLICIES ends with a space",
        ),
        (
            "PAWL_TOKEN_FILE",
            token_file.to_str().unwrap(),
            "starts with a byte order mark",
        ),
    ] {
        let said = output_of(
            sidecar_command()
                .arg("--dev")
                .args(FREE_PORTS)
                .env(name, value),
        );
        assert!(said.contains(expected), "{said}");
    }

    let said = output_of(sidecar_command().arg("--dev\u{a0}"));
    let expected = "argument 1 ends with the invisible character U+00A0";
    assert!(said.contains(expected), "{said}");
}

#[test]
fn a_path_is_not_taken_for_another_one() {
    for name in [
        "PAWL_TOKEN_FILE",
        "PAWL_SOCKET",
        "PAWL_SECRETS",
        "PAWL_POLICIES",
    ] {
        let said = output_of(sidecar_command().env(name, "path\r"));
        assert!(said.contains("it ends with a carriage return"), "{said}");
    }
}
