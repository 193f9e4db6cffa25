use std::time::Duration;

use pawl_lock::{FencingToken, Key};

use super::*;
use crate::api::{
    acquire::acquire_options,
    fields::{AcquireBody, BreakBody, RenewBody},
    route::ApiVerb,
};

fn parse<T: DeserializeOwned + Default>(body: impl AsRef<[u8]>) -> Result<T, BodyError> {
    super::parse(Some(b"application/json"), body.as_ref())
}

fn parse_error(body: impl AsRef<[u8]>) -> BodyError {
    parse::<AcquireBody>(body).expect_err("the body should be invalid")
}

#[test]
fn an_empty_body_is_an_object_without_fields() {
    for empty in ["", " {} ", "null", r#"{"ttl":null}"#] {
        assert_eq!(parse::<RenewBody>(empty).unwrap().ttl, None);
    }
}

#[test]
fn each_field_is_read_and_its_example_is_valid() {
    let is_attached = false;
    let options = |body| acquire_options(body, ApiVerb::Once, is_attached);
    let message = parse_error(r#"{"x":1}"#).to_string();
    let (_, known) = message.split_once("expected one of ").unwrap();

    for field in known.split(", ").map(|field| field.trim_matches('`')) {
        let body: AcquireBody = parse(format!("{{\"{field}\":{}}}", example(field))).unwrap();
        let is_read = match field {
            "keys" => body.keys.is_some(),
            "notice" => body.notice.is_some(),
            "events" => body.events.is_some(),
            _ => options(body) != options(AcquireBody::default()),
        };
        assert!(is_read, "{field}");
    }

    let body: BreakBody = parse(example("fencingToken")).unwrap();
    assert!(body.fencing_token.is_some());
}

#[test]
fn invalid_json_and_other_values_have_different_errors() {
    for invalid in [
        &b"{"[..],
        b"[1,",
        b"{}{}",
        b"{} x",
        b" ",
        b"{\"ttl\":\"\xff\"}",
        b"{\"ttl\":\"\\ud800\"}",
        b"{\"ttl\":\"\\ud800\\u0041\"}",
        b"{\"n\":NaN}",
        b"{\"n\":01}",
        b"{\"n\":1e999}",
        b"{'n':1}",
        b"{\"n\":1,}",
        b"{\"n\":Infinity}",
        b"nope",
        b"{\"\xff\":1}",
        b"{\"n\":{\"a\":\"\xff\"}}",
        b"{\"ttl\":\"\x01\"}",
    ] {
        assert!(
            matches!(parse_error(invalid), BodyError::NotJson(_)),
            "{invalid:?}"
        );
    }

    for invalid in [&b"[]"[..], b"1", b"\"x\"", b"true", b"[[[[]]]]"] {
        assert_eq!(parse_error(invalid), BodyError::NotAnObject, "{invalid:?}");
    }
}

#[test]
fn deep_nesting_is_rejected_without_a_stack_overflow() {
    let lists = "[".repeat(2000) + &"]".repeat(2000);
    let objects = "{\"ttl\":".repeat(600) + "1" + &"}".repeat(600);
    for nested in [lists, objects] {
        assert!(matches!(parse_error(nested), BodyError::NotJson(_)));
    }
}

#[test]
fn errors_name_unknown_and_duplicate_fields() {
    let unknown = parse_error(r#"{"ttl":"1s","tll":null}"#);
    assert!(matches!(unknown, BodyError::UnknownField(field, _) if field == "tll"));
    assert_eq!(
        parse_error(r#"{"ttl":null,"\u0074tl":"1s"}"#),
        BodyError::DuplicateField("ttl".to_owned())
    );

    let long = format!("{{\"{}\":1}}", "x".repeat(1000));
    assert!(parse_error(long).to_string().len() <= MAX_EXCERPT_BYTES);
}

#[test]
fn values_must_have_the_type_of_their_field() {
    let body: AcquireBody = parse(r#"{"ttl":"1h30m","keys":["a","b"]}"#).unwrap();
    assert_eq!(body.ttl, Some(Duration::from_mins(90)));
    assert_eq!(
        body.keys,
        ["a", "b"]
            .iter()
            .map(|key| Key::try_new(key).ok())
            .collect()
    );

    for invalid in ["-1s", "1", "1.s", ".5s", "1 s", "", "1w", "5000d", "s"] {
        let error = parse_error(format!("{{\"ttl\":\"{invalid}\"}}")).to_string();
        assert!(
            error.starts_with("ttl is invalid") && error.ends_with("for example, use \"10s\""),
            "{error}"
        );
    }

    for (invalid, problem) in [
        (r#"{"ttl":1}"#, "integer `1`, expected a string;"),
        (r#"{"ttl":true}"#, "boolean `true`, expected a string"),
        (r#"{"ttl":{}}"#, "map, expected a string"),
        (r#"{"mode":"b"}"#, "expected `exclusive` or `shared`"),
        (r#"{"mode":{"shared":null}}"#, "map, expected a string"),
        (r#"{"keys":"a"}"#, "expected a sequence"),
        (r#"{"keys":["a",["b"]]}"#, "sequence, expected a string"),
    ] {
        let error = parse_error(invalid).to_string();
        assert!(error.contains(problem), "{error}");
    }
}

#[test]
fn fencing_tokens_must_be_integers_in_range() {
    let max = (1 << 53) - 1;
    for (text, expected) in [
        ("1", Some(1)),
        ("9007199254740991", Some(max)),
        ("7.0", Some(7)),
        ("1e3", Some(1000)),
        ("0", None),
        ("-1", None),
        ("-9223372036854775808", None),
        ("7.5", None),
        ("9007199254740992", None),
        ("9007199254740993", None),
        ("18446744073709551616", None),
        ("1e308", None),
        ("\"1\"", None),
    ] {
        let body = parse::<BreakBody>(format!("{{\"fencingToken\":{text}}}"));
        let token = body.ok().and_then(|body| body.fencing_token);
        assert_eq!(token.map(FencingToken::get), expected, "{text}");
    }
}

#[test]
fn durations_take_days_fractions_and_any_number_of_digits() {
    for (text, millis) in [
        ("7d", 604_800_000),
        ("1.5s", 1_500),
        ("120000ms", 120_000),
        ("0.5d1h1m1s1ms", 46_861_001),
        ("0.0019s", 1),
        ("0.999999999999999999999999999999h", 3_599_999),
        ("000000000000000000000000000001s", 1_000),
    ] {
        let body: RenewBody = parse(format!("{{\"ttl\":\"{text}\"}}")).unwrap();
        assert_eq!(body.ttl, Some(Duration::from_millis(millis)), "{text}");
    }
}
