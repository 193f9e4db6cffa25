use super::*;

fn parse(body: impl AsRef<[u8]>, verb: ApiVerb) -> Result<RequestBody, BodyError> {
    RequestBody::parse(Some(b"application/json"), body.as_ref(), verb)
}

fn parse_error(body: impl AsRef<[u8]>) -> BodyError {
    parse(body, ApiVerb::AcquireMultiple).expect_err("the body should be invalid")
}

#[test]
fn an_empty_body_is_an_object_without_fields() {
    for empty in ["", " {} ", "null", r#"{"ttl":null}"#] {
        assert_eq!(parse(empty, ApiVerb::Renew), Ok(RequestBody::default()));
    }
}

#[test]
fn each_field_is_read_and_its_example_is_valid() {
    for verb in [ApiVerb::AcquireMultiple, ApiVerb::Once] {
        for field in verb.fields() {
            let body = format!("{{\"{field}\":{}}}", example(field));
            assert_ne!(parse(body, verb).unwrap(), RequestBody::default());
        }
    }

    assert_ne!(
        parse(example("fencingToken"), ApiVerb::Break).unwrap(),
        RequestBody::default()
    );
}

#[test]
fn invalid_json_and_other_values_have_different_errors() {
    for invalid in [
        &b"{"[..],
        b"[1,",
        b"{}{}",
        b"{} x",
        b" ",
        b"\xef\xbb\xbf{}",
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
    assert_eq!(
        parse_error(r#"{"ttl":"1s","tll":null}"#),
        BodyError::UnknownField("tll".to_owned(), ApiVerb::AcquireMultiple)
    );
    assert_eq!(
        parse_error(r#"{"ttl":null,"\u0074tl":"1s"}"#),
        BodyError::DuplicateField("ttl")
    );

    let long = format!("{{\"{}\":1}}", "x".repeat(1000));
    assert!(parse_error(long).to_string().len() < 200);
}

#[test]
fn values_must_have_the_type_of_their_field() {
    let body = parse(
        r#"{"ttl":"1h30m","keys":["a","b"]}"#,
        ApiVerb::AcquireMultiple,
    )
    .unwrap();
    assert_eq!(body.options.ttl, Some(Duration::from_mins(90)));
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
            error.starts_with("ttl is refused") && error.ends_with("for example \"10s\""),
            "{error}"
        );
    }

    for (invalid, problem) in [
        (r#"{"ttl":1}"#, "is a number and not a text"),
        (r#"{"ttl":true}"#, "is a boolean and not a text"),
        (r#"{"ttl":{}}"#, "is nested and not a text"),
        (r#"{"mode":"b"}"#, "is none of exclusive, shared"),
        (r#"{"keys":"a"}"#, "is a text and not a list"),
        (r#"{"keys":["a",["b"]]}"#, "is a list and not a text"),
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
        let body = parse(format!("{{\"fencingToken\":{text}}}"), ApiVerb::Break);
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
        let parsed = parse_duration(&text.into());
        assert_eq!(parsed, Ok(Duration::from_millis(millis)), "{text}");
    }
}
