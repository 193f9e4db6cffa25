use proptest::prelude::*;

use super::*;
use crate::{ApiDuration, BackendKind, SelectedBackend};

const YAML: &str = include_str!("../../testdata/policies/redis.yaml");

fn parse_error(text: &str) -> PolicyParseError {
    parse(text).expect_err(text)
}

#[test]
fn yaml_and_json_parse_to_the_same_policy() {
    let policy = parse(YAML).unwrap();
    assert_eq!(policy.metadata.name.as_deref(), Some("redis"));
    assert_eq!(policy.metadata.namespace.as_deref(), Some("default"));
    assert_eq!(
        policy.spec.backend.selected().map(SelectedBackend::kind),
        Some(BackendKind::Redis)
    );
    assert_eq!(policy.spec.lease.ttl, ApiDuration::from_secs(10));

    let json = serde_json::to_string_pretty(&policy)
        .unwrap()
        .replace("  ", "\t");
    assert_eq!(parse(&json).unwrap(), policy);

    assert_eq!(
        parse(&format!("\u{feff}---\n# a comment\n{YAML}")).unwrap(),
        policy
    );
}

#[test]
fn fields_that_the_api_server_adds_are_accepted() {
    let mut document: Value = serde_saphyr::from_str(YAML).unwrap();
    document["status"] = serde_json::json!({"conditions": "whatever", "newer": 1});
    document["metadata"]["managedFields"] = serde_json::json!([{"manager": "kubectl"}]);
    document["metadata"]["creationTimestamp"] = "2026-01-01T00:00:00Z".into();
    document["metadata"]["namespace"] = "shop".into();

    let policy = parse(&document.to_string()).unwrap();

    assert_eq!(policy.metadata.namespace.as_deref(), Some("shop"));
    assert_eq!(policy.status, None);
}

#[test]
fn duplicate_fields_are_rejected() {
    for text in [
        YAML.replace("spec:", "spec: {}\nspec:"),
        format!("{YAML}      url: redis://other:6379\n"),
        r#"{"kind":"LockPolicy","kind":"LockPolicy"}"#.to_owned(),
        r#"{"spec":{"lease":{"ttl":"1s","ttl":"2s"}}}"#.to_owned(),
    ] {
        let PolicyParseError::Syntax(message) = parse_error(&text) else {
            panic!("{text}");
        };
        assert!(message.contains("duplicate"), "{message}");
    }
}

#[test]
fn only_one_document_is_accepted() {
    let policy = parse(YAML).unwrap();
    // Empty documents before or after the policy are ignored.
    for text in [
        format!("{YAML}---\n"),
        format!("{YAML}---"),
        format!("{YAML}---\n# the end\n---\n"),
        format!("---\n---\n{YAML}...\n"),
    ] {
        assert_eq!(parse(&text).unwrap(), policy, "{text}");
    }

    assert!(matches!(
        parse_error(&format!("{YAML}---\n{{}}\n")),
        PolicyParseError::MultipleDocuments
    ));

    assert!(matches!(parse_error(""), PolicyParseError::Empty));
    assert!(matches!(
        parse_error("# nothing\n"),
        PolicyParseError::Empty
    ));
    assert!(matches!(parse_error("---\n"), PolicyParseError::Empty));

    assert!(matches!(
        parse_error(&format!("{YAML}---\n{YAML}")),
        PolicyParseError::MultipleDocuments
    ));
    assert!(matches!(
        parse_error(r#"{"a":1}{"b":2}"#),
        PolicyParseError::Syntax(_)
    ));
}

#[test]
fn oversized_and_deeply_nested_documents_are_rejected() {
    let long = format!(
        "{YAML}# {}\n",
        "x".repeat(MAX_DOCUMENT_BYTES - YAML.len() - "# \n".len())
    );
    assert_eq!(long.len(), MAX_DOCUMENT_BYTES);
    parse(&long).unwrap();
    assert!(matches!(
        parse_error(&format!("{long}#")),
        PolicyParseError::TooLong
    ));

    assert!(matches!(
        parse_error(&"[".repeat(60_000)),
        PolicyParseError::TooDeep
    ));
    assert!(matches!(
        parse_error(&"[a: ".repeat(10_000)),
        PolicyParseError::TooDeep
    ));

    let balanced = format!("{YAML}# {}\n", "[{}]".repeat(1_000));
    parse(&balanced).unwrap();

    // The brackets in quotes close nothing.
    for level in ["{\"a\":", "[\"]\",", "- "] {
        let error = parse_error(&level.repeat(13_000));
        assert!(matches!(error, PolicyParseError::TooDeep), "{error}");
    }
}

/// Each level refers to the previous one nine times, so these few lines would expand to a gigabyte
/// (the "billion laughs" attack).
#[test]
fn yaml_alias_bomb_is_rejected() {
    let mut text = "a0: &a0 [x,x,x,x,x,x,x,x,x]\n".to_owned();
    for level in 1..10 {
        let alias = format!("*a{},", level - 1).repeat(9);
        text.extend([format!("a{level}: &a{level} [{alias}]\n")]);
    }

    let error = parse_error(&text);
    assert!(matches!(error, PolicyParseError::TooManyAliases), "{error}");
}

/// These 17.5 kB have few nodes, but would expand to a gigabyte too.
#[test]
fn aliases_of_a_long_string_are_rejected() {
    let long = "x".repeat(16_000);
    let [strings, lists] = ["*a,", "*b,"].map(|alias| alias.repeat(250));

    for text in [
        format!("a: &a {long}\nb: &b [{strings}]\nc: [{lists}]\n"),
        format!("a: &a {long}\nb: [{}]\n", "*a,".repeat(50)),
    ] {
        let error = parse_document(&text).map(drop).unwrap_err();
        assert!(matches!(error, PolicyParseError::TooManyAliases), "{error}");
    }
}

#[test]
fn ordinary_aliases_comments_and_unquoted_names_are_accepted() {
    let comments = "  # a comment\n".repeat(1_000);
    let text = format!("a: &ttl 10s\nb: *ttl\nc:\n{comments}  - [no, on, 007, 1_000, 1:30]\n");

    assert_eq!(
        parse_document(&text).unwrap(),
        serde_json::json!({"a": "10s", "b": "10s", "c": [["no", "on", "007", "1_000", "1:30"]]})
    );

    // Python escapes a character beyond U+FFFF like this.
    assert_eq!(
        parse_document(r#"{"a": "\ud83d\udd12"}"#).unwrap()["a"],
        "🔒"
    );
}

#[test]
fn syntax_errors_give_the_position_and_do_not_quote_values() {
    for value in [
        "'hunter2",
        "[hunter2",
        "hunter2: x",
        "!!int hunter2",
        "!hunter2",
        "12e4567",
    ] {
        let message = parse_error(&format!("a: 1\nurl: {value}")).to_string();
        assert!(message.contains("line 2"), "{message}");
        assert!(
            !message.contains("hunter2") && !message.contains("4567"),
            "{message}"
        );
    }
}

#[test]
fn tags_non_string_keys_and_non_finite_numbers_are_rejected() {
    for text in [
        "!include /etc/passwd",
        "spec: !!binary aGk=",
        "1: x",
        "[a]: x",
        "spec: .nan",
        "spec: .inf",
        "~: x",
    ] {
        assert!(
            matches!(
                parse_error(text),
                PolicyParseError::Syntax(_) | PolicyParseError::Invalid(_)
            ),
            "{text}"
        );
    }

    assert!(matches!(
        parse_error("spec: .nan"),
        PolicyParseError::Syntax(_)
    ));
}

#[test]
fn errors_have_a_category_and_list_every_violation() {
    let error = parse_error(
        "apiVersion: pawl.dev/v1alpha1\nkind: LockPolicy\nmetadata: {name: x}\nspec: {backend: {memory: {}}, lease: {ttl: 1d, tll: 1s}}\n",
    );

    assert_eq!(error.category(), "refused");
    let text = error.to_string();
    assert!(
        text.contains("spec.lease.ttl: unknown duration unit; the units are h, m, s and ms"),
        "{text}"
    );
    assert!(
        text.contains("spec.lease.tll: is not a known field"),
        "{text}"
    );

    assert_eq!(PolicyParseError::TooLong.category(), "too_long");
    assert_eq!(PolicyParseError::TooManyAliases.category(), "too_long");
    assert_eq!(PolicyParseError::TooDeep.category(), "too_deep");
    assert_eq!(PolicyParseError::Empty.category(), "empty");
    assert_eq!(PolicyParseError::MultipleDocuments.category(), "several");
    assert_eq!(PolicyParseError::Syntax(String::new()).category(), "syntax");
}

#[test]
fn a_message_lists_a_limited_number_of_violations() {
    let fields: Vec<_> = (0..100).map(|number| format!("x{number}: 1\n")).collect();
    let message = parse_error(&format!("{YAML}{}", fields.concat())).to_string();

    assert!(message.ends_with("; and 68 more"), "{message}");
}

proptest! {
    #[test]
    fn never_panics(text in "[ -~\n]{0,200}") {
        let _ = parse(&text);
    }
}
