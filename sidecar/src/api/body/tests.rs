use super::*;

fn parse(body: impl AsRef<[u8]>, verb: Verb) -> Result<Body, BodyError> {
    Body::parse(Some(b"application/json"), body.as_ref(), verb)
}

fn error(body: impl AsRef<[u8]>) -> BodyError {
    parse(body, Verb::AcquireSeveral).expect_err("the body should be invalid")
}

#[test]
fn an_empty_body_is_an_object_without_fields() {
    for empty in ["", " {} ", r#"{"ttl":null}"#] {
        assert_eq!(parse(empty, Verb::Renew), Ok(Body::default()));
    }
}

#[test]
fn each_field_is_read_and_its_example_is_valid() {
    for field in Verb::AcquireSeveral.fields() {
        let body = format!("{{\"{field}\":{}}}", example(field));
        assert_ne!(parse(body, Verb::AcquireSeveral).unwrap(), Body::default());
    }

    assert_ne!(
        parse(example("fencingToken"), Verb::Fence).unwrap(),
        Body::default()
    );
}

#[test]
fn invalid_json_and_other_values_have_different_errors() {
    for wrong in [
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
        assert!(matches!(error(wrong), BodyError::NotJson(_)), "{wrong:?}");
    }

    for wrong in [&b"[]"[..], b"1", b"null", b"\"x\"", b"true", b"[[[[]]]]"] {
        assert_eq!(error(wrong), BodyError::NotAnObject, "{wrong:?}");
    }
}

#[test]
fn nesting_without_end_is_refused_and_does_not_end_the_stack() {
    let lists = "[".repeat(2000) + &"]".repeat(2000);
    let objects = "{\"ttl\":".repeat(600) + "1" + &"}".repeat(600);
    for nested in [lists, objects] {
        assert!(matches!(error(nested), BodyError::NotJson(_)));
    }
}

#[test]
fn unknown_and_duplicate_fields_are_named() {
    assert_eq!(
        error(r#"{"ttl":"1s","tll":null}"#),
        BodyError::Unknown("tll".to_owned(), Verb::AcquireSeveral)
    );
    assert_eq!(
        error(r#"{"ttl":null,"\u0074tl":"1s"}"#),
        BodyError::Duplicate("ttl")
    );

    let long = format!("{{\"{}\":1}}", "x".repeat(1000));
    assert!(error(long).to_string().len() < 200);
}

#[test]
fn values_have_the_type_of_their_field() {
    let body = parse(r#"{"ttl":"1h30m","keys":["a","b"]}"#, Verb::AcquireSeveral).unwrap();
    assert_eq!(body.options.ttl, Some(Duration::from_mins(90)));
    assert_eq!(
        body.keys,
        ["a", "b"]
            .iter()
            .map(|key| Key::try_new(key).ok())
            .collect()
    );

    for wrong in ["-1s", "1", "1.5s", "1 s", "", "1d", "999999s", "s"] {
        let error = error(format!("{{\"ttl\":\"{wrong}\"}}")).to_string();
        assert!(
            error.starts_with("ttl is refused") && error.ends_with("for example \"10s\""),
            "{error}"
        );
    }

    for (wrong, problem) in [
        (r#"{"ttl":1}"#, "is a number and not a text"),
        (r#"{"ttl":true}"#, "is a boolean and not a text"),
        (r#"{"ttl":{}}"#, "is nested and not a text"),
        (r#"{"mode":"b"}"#, "is none of exclusive, shared"),
        (r#"{"keys":"a"}"#, "is a text and not a list"),
        (r#"{"keys":["a",["b"]]}"#, "is a list and not a text"),
    ] {
        let error = error(wrong).to_string();
        assert!(error.contains(problem), "{error}");
    }
}

#[test]
fn whole_numbers_are_whole_in_range_and_exact() {
    let most = (1 << 53) - 1;
    for (text, expected) in [
        ("1", Some(1)),
        ("9007199254740991", Some(most)),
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
        let body = parse(format!("{{\"fencingToken\":{text}}}"), Verb::Fence);
        let token = body.ok().and_then(|body| body.fencing_token);
        assert_eq!(token.map(FencingToken::get), expected, "{text}");
    }
}
