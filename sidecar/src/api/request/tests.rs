use proptest::prelude::*;

use super::*;

const PORT: Option<u16> = Some(4600);

/// Parses the request at the start of `bytes`. Returns `None` if it is incomplete.
fn parse(bytes: &str) -> Result<Option<Request<'_>>, RequestError> {
    Request::parse(bytes.as_bytes(), PORT).map(|status| match status {
        ParseStatus::Complete(request) => Some(request),
        ParseStatus::ExpectsContinue | ParseStatus::Partial => None,
    })
}

fn expect_error(bytes: &str) -> RequestError {
    match parse(bytes) {
        Err(error) => error,
        Ok(parsed) => unreachable!("{bytes:?} was accepted: {parsed:?}"),
    }
}

/// Builds a valid request head with additional header lines.
fn head_with(lines: &str) -> String {
    format!("POST /v1/locks/p/a?x=1 HTTP/1.1\r\nHost: localhost:4600\r\n{lines}\r\n")
}

fn chunked_request(body: &str) -> String {
    head_with("Transfer-Encoding: Chunked\r\n") + body
}

fn assert_malformed(bytes: &str) {
    let error = expect_error(bytes);
    assert!(
        matches!(
            error,
            RequestError::Malformed(_) | RequestError::DuplicateHeader(_)
        ),
        "{bytes:?}: {error:?}"
    );
}

#[test]
fn a_request_is_parsed_into_its_parts() {
    let head = head_with(
        "Content-Type: a\r\nACCEPT: b\r\naccept: c\r\nIdempotency-Key:d \r\nContent-Length: 7\r\nExpect: 100-Continue\r\n",
    );
    assert_eq!(
        Request::parse(head.as_bytes(), PORT),
        Ok(ParseStatus::ExpectsContinue)
    );

    let partial = head.clone() + "1";
    assert_eq!(
        Request::parse(partial.as_bytes(), PORT),
        Ok(ParseStatus::Partial)
    );

    let bytes = head.clone() + "1234567GET /";
    let request = parse(&bytes).unwrap().unwrap();
    assert_eq!(
        (request.method, request.path, request.query),
        ("POST", "/v1/locks/p/a", "x=1")
    );
    assert_eq!(
        (&*request.body, request.encoded_len),
        (&b"1234567"[..], head.len() + 7)
    );
    let headers = request.headers;
    assert_eq!(
        [
            headers.content_type,
            headers.accept,
            headers.idempotency_key,
            headers.authorization
        ],
        [Some(&b"a"[..]), Some(b"b"), Some(b"d"), None]
    );
}

#[test]
fn a_chunked_body_is_decoded_without_extensions_and_trailers() {
    let complete = chunked_request(
        "5;a=\"b;c\"\r\nhello\r\n0A ; x\r\n, 10 bytes\r\n0;last\r\nX-Sum: 1, 2\r\nContent-Length: 7\r\nY:\r\n\r\n",
    );
    for end in 0..complete.len() {
        assert_eq!(parse(&complete[..end]), Ok(None), "{:?}", &complete[..end]);
    }

    let bytes = complete.clone() + "GET /";
    let request = parse(&bytes).unwrap().unwrap();
    assert_eq!(
        (&*request.body, request.encoded_len),
        (&b"hello, 10 bytes"[..], complete.len())
    );
}

#[test]
fn malformed_chunks_are_rejected() {
    for invalid in [
        "\r\n",
        "g\r\n",
        "-1\r\n",
        "+1\r\n",
        " 1\r\n",
        "1 1\r\n",
        "1;a=b\nx\r\n0\r\n\r\n",
        "1;a\rb\r\nx\r\n",
        "1;a=\0\r\nx\r\n",
        ";a\r\n",
        "1\nx\r\n",
        "1\r\nxy\r\n",
        "1\r\nx\n0",
        "0\r\nTrailer\r\n\r\n",
        "0\r\nTrailer : 1\r\n\r\n",
        "0\r\nTrailer: 1\n\r\n",
        "0\r\nTrailer: 1\r\n folded\r\n\r\n",
        "0\r\n: 1\r\n\r\n",
        "0\r\nTrailer: \x01\r\n\r\n",
        "0\r\n\n",
        "0\n\n",
        "0x1\r\nx",
        "ffffffffffffffffffff",
    ] {
        assert_malformed(&chunked_request(invalid));
    }
}

#[test]
fn chunked_bodies_are_limited_even_if_unterminated() {
    let largest = "10\r\n0123456789abcdef\r\n".repeat(MAX_BODY_BYTES / 16);
    let bytes = chunked_request(&(largest.clone() + "0\r\n\r\n"));
    assert_eq!(parse(&bytes).unwrap().unwrap().body.len(), MAX_BODY_BYTES);

    for unterminated in [
        largest + "1\r\n",
        "ffffffffffffffff\r\n".to_owned(),
        "1\r\nx\r\n".repeat(MAX_BODY_BYTES / 4),
        "1;".to_owned() + &"x".repeat(2 * MAX_BODY_BYTES),
        "0\r\nA: ".to_owned() + &"x".repeat(2 * MAX_BODY_BYTES),
    ] {
        assert_eq!(
            expect_error(&chunked_request(&unterminated)),
            RequestError::BodyTooLarge
        );
    }
}

#[test]
fn ambiguous_or_unsupported_body_framing_is_rejected() {
    assert_eq!(parse(&head_with("")).unwrap().unwrap().body.len(), 0);
    assert_eq!(parse(&head_with("Content-Length: 32768\r\n")), Ok(None));

    for invalid in [
        "Content-Length: 1\r\nContent-Length: 1\r\n",
        "Content-Length: 1\r\nContent-Length: 2\r\n",
        "Content-Length: 1, 1\r\n",
        "Content-Length: +1\r\n",
        "Content-Length: -1\r\n",
        "Content-Length: 0x1\r\n",
        "Content-Length:\r\n",
        "Content-Length: 1 1\r\n",
        "Content-Length: 1\r\nTransfer-Encoding: chunked\r\n",
        "Transfer-Encoding: chunked\r\nContent-Length: 1\r\n",
        "Transfer-Encoding: gzip\r\n",
        "Transfer-Encoding: chunked, chunked\r\n",
        "Transfer-Encoding: gzip, chunked\r\n",
        "Transfer-Encoding: identity\r\n",
        "Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n",
        "Transfer-Encoding: \x0bchunked\r\n",
        "Content-Type: a\r\nContent-Type: b\r\n",
    ] {
        assert_malformed(&head_with(invalid));
    }

    for large in ["32769", "99999999999999999999999999"] {
        assert_eq!(
            expect_error(&head_with(&format!("Content-Length: {large}\r\n"))),
            RequestError::BodyTooLarge
        );
    }

    assert_eq!(
        expect_error(&head_with("Content-Encoding: gzip\r\n")),
        RequestError::ContentEncoding
    );
    assert!(parse(&head_with("Content-Encoding: Identity\r\n")).is_ok());
    assert_eq!(
        expect_error(&head_with("Expect: tea\r\n")),
        RequestError::UnsupportedExpectation
    );
}

#[test]
fn malformed_lines_and_header_names_are_rejected() {
    for invalid in [
        "A : b\r\n",
        "A\t: b\r\n",
        " A: b\r\n",
        "A: b\r\n c\r\n",
        "A: b\r\n\tc\r\n",
        "A: b\n",
        "A: b\rc\r\n",
        "A: b\0\r\n",
        "A: b\x01\r\n",
        "A: b\x7f\r\n",
        ": b\r\n",
        "A b\r\n",
        "A(: b\r\n",
        "A: b\r\r\n",
        "\u{e4}: b\r\n",
    ] {
        assert_malformed(&head_with(invalid));
    }

    assert_malformed("GET / HTTP/1.1\nHost: localhost\n\n");
    assert_malformed("GET /\0 HTTP/1.1\r\n");
    assert_malformed("GET  / HTTP/1.1\r\nHost: localhost\r\n\r\n");
    assert_malformed("GET\t/ HTTP/1.1\r\nHost: localhost\r\n\r\n");
}

#[test]
fn the_target_must_be_a_path_of_limited_length() {
    let get = |target: &str| format!("GET {target} HTTP/1.1\r\nHost: localhost\r\n\r\n");
    for invalid in [
        "*",
        "localhost:4600",
        "//a#b",
        "https://localhost/",
        "http:/localhost/",
        "http://localhost/",
        "/\u{e4}",
    ] {
        assert_malformed(&get(invalid));
    }

    assert!(parse(&get(&format!("/{}", "x".repeat(MAX_TARGET_BYTES - 1)))).is_ok());
    assert_eq!(
        expect_error(&get(&format!("/{}", "x".repeat(MAX_TARGET_BYTES)))),
        RequestError::TargetTooLong
    );
    assert_eq!(
        expect_error(&format!("GET /{}", "x".repeat(9000))),
        RequestError::TargetTooLong,
        "unterminated target"
    );
}

#[test]
fn other_protocols_are_recognized() {
    for invalid in [
        "\x16\x03\x01\x02\0",
        "\0",
        "GET /\r\n",
        "GET / \r\n\r\n",
        "PRI * HTTP/2.0\r\n",
        "hello\r\n",
        "\r\n\r\n",
        "\x7f",
    ] {
        assert_eq!(expect_error(invalid), RequestError::NotHttp, "{invalid:?}");
    }

    for invalid in ["HTTP/1.2", "HTTP/2.0", "HTTP/3", "HTTP/"] {
        assert_eq!(
            expect_error(&format!("GET / {invalid}\r\n")),
            RequestError::UnsupportedVersion,
            "{invalid}"
        );
    }

    let http10_format = |lines: &str| {
        let bytes = format!("GET / HTTP/1.0\r\nHost: localhost\r\n{lines}\r\n");
        parse(&bytes).map(|request| request.map(|request| request.response_format))
    };
    let expected = ResponseFormat {
        is_head: false,
        is_http10: true,
        keep_alive: false,
    };
    assert_eq!(http10_format(""), Ok(Some(expected)));
    assert_eq!(
        http10_format("Connection: Keep-Alive\r\n"),
        Ok(Some(expected))
    );
    assert!(http10_format("Transfer-Encoding: chunked\r\n").is_err());
}

#[test]
fn the_head_is_bounded_in_bytes_and_fields() {
    let fields = |count: usize| "A: b\r\n".repeat(count);
    assert!(
        parse(&head_with(&fields(MAX_HEADERS - 1)))
            .unwrap()
            .is_some()
    );
    assert_eq!(
        expect_error(&head_with(&fields(MAX_HEADERS))),
        RequestError::TooManyHeaders
    );

    let long = |length: usize| format!("A: {}\r\n", "x".repeat(length));
    let room = MAX_HEAD_BYTES - head_with("A: \r\n").len();
    assert!(parse(&head_with(&long(room))).unwrap().is_some());
    assert_eq!(
        expect_error(&head_with(&long(room + 1))),
        RequestError::HeadTooLong
    );

    let unterminated = head_with(&long(MAX_HEAD_BYTES));
    assert_eq!(
        expect_error(&unterminated[..MAX_HEAD_BYTES]),
        RequestError::HeadTooLong,
        "unterminated head"
    );
}

#[test]
fn only_loopback_hosts_are_accepted_over_tcp() {
    let host = |line: &str| {
        let bytes = format!("GET / HTTP/1.1\r\n{line}\r\n");
        parse(&bytes).map(|request| request.is_some())
    };

    for local in [
        "localhost",
        "LOCALHOST:4600",
        "127.0.0.1",
        "127.0.0.1:4600",
        "[::1]",
        "[::1]:4600",
        "127.1.2.3:4600",
    ] {
        assert_eq!(host(&format!("Host: {local}\r\n")), Ok(true), "{local}");
    }

    for foreign in [
        "example.com",
        "example.com:4600",
        "localhost:4601",
        "localhost.example.com",
        "10.0.0.1:4600",
        "[::2]:4600",
        "127.0.0.1.nip.io",
        "localhost.",
        "pawl",
        "localhost:",
        "localhost:x",
        "localhost:99999",
        "[::1",
        "[::1]x",
        ":4600",
        "localhost:4600:1",
    ] {
        assert_eq!(
            host(&format!("Host: {foreign}\r\n")),
            Err(RequestError::ForeignHost),
            "{foreign}"
        );
    }

    for invalid in [
        "",
        "Host:\r\n",
        "Host: a b\r\n",
        "Host: a@b\r\n",
        "Host: a/b\r\n",
        "Host: localhost:+4600\r\n",
        "Host: localhost\r\nHost: localhost\r\n",
    ] {
        let bytes = format!("GET / HTTP/1.1\r\n{invalid}\r\n");
        assert_malformed(&bytes);
        assert!(Request::parse(bytes.as_bytes(), None).is_err(), "{invalid}");
    }

    let any = b"GET / HTTP/1.1\r\nHost: some.name:1\r\n\r\n";
    assert!(matches!(
        Request::parse(any, None),
        Ok(ParseStatus::Complete(_))
    ));
}

#[test]
fn browsers_are_refused() {
    assert_eq!(
        expect_error(&head_with("Origin: http://localhost:4600\r\n")),
        RequestError::Browser("Origin")
    );
    assert_eq!(
        expect_error(&head_with("Origin: null\r\n")),
        RequestError::Browser("Origin")
    );
    assert_eq!(
        expect_error(&head_with("sec-fetch-site: same-origin\r\n")),
        RequestError::Browser("Sec-Fetch-Site")
    );
}

#[test]
fn connection_close_disables_keep_alive() {
    for (line, keep_alive) in [
        ("", true),
        ("Connection: close\r\n", false),
        ("Connection: x, CLOSE\r\n", false),
        ("Connection: upgrade\r\n", true),
    ] {
        let format = parse(&head_with(line)).unwrap().unwrap().response_format;
        assert_eq!(format.keep_alive, keep_alive, "{line}");
    }
}

/// Generates a valid request with up to three fragments inserted at random positions.
fn mutated_request() -> impl Strategy<Value = Vec<u8>> {
    let pieces: [&[u8]; 12] = [
        b"\r\n",
        b"\r\nHost: localhost",
        b"\r\nContent-Length: 1",
        b"\r\nTransfer-Encoding: chunked",
        b"\n",
        b"\r",
        b" ",
        b"\t",
        b"\0",
        b"\xff",
        b":",
        b"x",
    ];
    let piece = (
        prop::sample::select(pieces.to_vec()),
        any::<prop::sample::Index>(),
    );

    prop::collection::vec(piece, 0..4).prop_map(|pieces| {
        let mut bytes = (head_with("A: b\r\n") + "1\r\nx\r\n0\r\n\r\n").into_bytes();
        for (piece, at) in pieces {
            let at = at.index(bytes.len());
            bytes.splice(at..at, piece.iter().copied());
        }
        bytes
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    /// Later bytes never change a parse result, so the result does not depend on how the input is
    /// split into packets.
    #[test]
    fn later_bytes_never_change_the_result(bytes in mutated_request(), end in any::<prop::sample::Index>()) {
        let complete = Request::parse(&bytes, PORT);
        match Request::parse(&bytes[..end.index(bytes.len())], PORT) {
            Ok(ParseStatus::ExpectsContinue | ParseStatus::Partial) => {}
            Ok(early) => prop_assert_eq!(complete, Ok(early)),
            Err(_) => prop_assert!(complete.is_err()),
        }
    }

    /// An accepted head has exactly one host, at most one framing header, no NUL bytes, and only CR
    /// LF line endings.
    #[test]
    fn a_valid_head_is_unambiguous(bytes in mutated_request()) {
        if let Ok(ParseStatus::Complete(request)) = Request::parse(&bytes, PORT) {
            let text = String::from_utf8_lossy(&bytes[..request.encoded_len]).to_lowercase();
            let (head, _) = text.split_once("\r\n\r\n").unwrap();
            prop_assert!(head.split("\r\n").all(|line| !line.contains(['\r', '\n', '\0'])));
            let count = |name: &str| head.matches(&format!("\r\n{name}:")).count();
            prop_assert_eq!(count("host"), 1);
            prop_assert!(count("content-length") + count("transfer-encoding") <= 1);
            prop_assert!(request.path.starts_with('/'));
        }
    }
}
