use proptest::prelude::*;

use super::*;

const PORT: Option<u16> = Some(4600);

/// Parses the request at the start of `bytes`. Returns `None` if it is incomplete.
fn read(bytes: &str) -> Result<Option<Request<'_>>, Reject> {
    Request::read(bytes.as_bytes(), PORT).map(|arrived| match arrived {
        Arrived::Whole(request) => Some(request),
        Arrived::Expectation | Arrived::Partial => None,
    })
}

fn refused(bytes: &str) -> Reject {
    match read(bytes) {
        Err(reject) => reject,
        Ok(parsed) => unreachable!("{bytes:?} was accepted: {parsed:?}"),
    }
}

/// Builds a valid request head with additional header lines.
fn with(lines: &str) -> String {
    format!("POST /v1/locks/p/a?x=1 HTTP/1.1\r\nHost: localhost:4600\r\n{lines}\r\n")
}

fn chunks(body: &str) -> String {
    with("Transfer-Encoding: Chunked\r\n") + body
}

fn malformed(bytes: &str) {
    let reject = refused(bytes);
    assert!(
        matches!(reject, Reject::Malformed(_) | Reject::Twice(_)),
        "{bytes:?}: {reject:?}"
    );
}

#[test]
fn a_request_is_read_as_it_is() {
    let head = with(
        "Content-Type: a\r\nACCEPT: b\r\naccept: c\r\nIdempotency-Key:d \r\nContent-Length: 7\r\nExpect: 100-Continue\r\n",
    );
    assert_eq!(
        Request::read(head.as_bytes(), PORT),
        Ok(Arrived::Expectation)
    );

    let begun = head.clone() + "1";
    assert_eq!(Request::read(begun.as_bytes(), PORT), Ok(Arrived::Partial));

    let bytes = head.clone() + "1234567GET /";
    let request = read(&bytes).unwrap().unwrap();
    assert_eq!(
        (request.method, request.path, request.query),
        ("POST", "/v1/locks/p/a", "x=1")
    );
    assert_eq!(
        (&*request.body, request.length),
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
fn chunks_are_joined_without_extensions_and_trailers_once_all_have_arrived() {
    let whole = chunks(
        "5;a=\"b;c\"\r\nhello\r\n0A ; x\r\n, 10 bytes\r\n0;last\r\nX-Sum: 1, 2\r\nContent-Length: 7\r\nY:\r\n\r\n",
    );
    for end in 0..whole.len() {
        assert_eq!(read(&whole[..end]), Ok(None), "{:?}", &whole[..end]);
    }

    let bytes = whole.clone() + "GET /";
    let request = read(&bytes).unwrap().unwrap();
    assert_eq!(
        (&*request.body, request.length),
        (&b"hello, 10 bytes"[..], whole.len())
    );
}

#[test]
fn anything_but_chunks_is_refused() {
    for wrong in [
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
        malformed(&chunks(wrong));
    }
}

#[test]
fn chunks_and_their_framing_are_bounded_even_without_an_end() {
    let most = "10\r\n0123456789abcdef\r\n".repeat(MAX_BODY / 16);
    let bytes = chunks(&(most.clone() + "0\r\n\r\n"));
    assert_eq!(read(&bytes).unwrap().unwrap().body.len(), MAX_BODY);

    for endless in [
        most + "1\r\n",
        "ffffffffffffffff\r\n".to_owned(),
        "1\r\nx\r\n".repeat(MAX_BODY / 4),
        "1;".to_owned() + &"x".repeat(2 * MAX_BODY),
        "0\r\nA: ".to_owned() + &"x".repeat(2 * MAX_BODY),
    ] {
        assert_eq!(refused(&chunks(&endless)), Reject::BodyTooLarge);
    }
}

#[test]
fn bodies_end_in_one_way() {
    assert_eq!(read(&with("")).unwrap().unwrap().body.len(), 0);
    assert_eq!(read(&with("Content-Length: 32768\r\n")), Ok(None));

    for wrong in [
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
        malformed(&with(wrong));
    }

    for large in ["32769", "99999999999999999999999999"] {
        assert_eq!(
            refused(&with(&format!("Content-Length: {large}\r\n"))),
            Reject::BodyTooLarge
        );
    }

    assert_eq!(
        refused(&with("Content-Encoding: gzip\r\n")),
        Reject::ContentEncoding
    );
    assert!(read(&with("Content-Encoding: Identity\r\n")).is_ok());
    assert_eq!(refused(&with("Expect: tea\r\n")), Reject::Expectation);
}

#[test]
fn lines_and_names_are_strict() {
    for wrong in [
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
        malformed(&with(wrong));
    }

    malformed("GET / HTTP/1.1\nHost: localhost\n\n");
    malformed("GET /\0 HTTP/1.1\r\n");
    malformed("GET  / HTTP/1.1\r\nHost: localhost\r\n\r\n");
    malformed("GET\t/ HTTP/1.1\r\nHost: localhost\r\n\r\n");
}

#[test]
fn only_a_path_is_a_target() {
    let get = |target: &str| format!("GET {target} HTTP/1.1\r\nHost: localhost\r\n\r\n");
    for wrong in [
        "*",
        "localhost:4600",
        "//a#b",
        "https://localhost/",
        "http:/localhost/",
        "http://localhost/",
        "/\u{e4}",
    ] {
        malformed(&get(wrong));
    }

    assert!(read(&get(&format!("/{}", "x".repeat(MAX_TARGET - 1)))).is_ok());
    assert_eq!(
        refused(&get(&format!("/{}", "x".repeat(MAX_TARGET)))),
        Reject::TargetTooLong
    );
    assert_eq!(
        refused(&format!("GET /{}", "x".repeat(9000))),
        Reject::TargetTooLong,
        "unterminated target"
    );
}

#[test]
fn other_protocols_are_recognized() {
    for wrong in [
        "\x16\x03\x01\x02\0",
        "\0",
        "GET /\r\n",
        "GET / \r\n\r\n",
        "PRI * HTTP/2.0\r\n",
        "hello\r\n",
        "\r\n\r\n",
        "\x7f",
    ] {
        assert_eq!(refused(wrong), Reject::NotHttp, "{wrong:?}");
    }

    for wrong in ["HTTP/1.2", "HTTP/2.0", "HTTP/3", "HTTP/"] {
        assert_eq!(
            refused(&format!("GET / {wrong}\r\n")),
            Reject::Version,
            "{wrong}"
        );
    }

    let http10 = |lines: &str| {
        let bytes = format!("GET / HTTP/1.0\r\nHost: localhost\r\n{lines}\r\n");
        read(&bytes).map(|head| head.map(|head| (head.form.is_http10, head.form.keep_alive)))
    };
    assert_eq!(http10(""), Ok(Some((true, false))));
    assert_eq!(
        http10("Connection: Keep-Alive\r\n"),
        Ok(Some((true, false)))
    );
    assert!(http10("Transfer-Encoding: chunked\r\n").is_err());
}

#[test]
fn the_head_is_bounded_in_bytes_and_fields() {
    let fields = |count: usize| "A: b\r\n".repeat(count);
    assert!(read(&with(&fields(MAX_HEADERS - 1))).unwrap().is_some());
    assert_eq!(refused(&with(&fields(MAX_HEADERS))), Reject::TooManyHeaders);

    let long = |length: usize| format!("A: {}\r\n", "x".repeat(length));
    let room = MAX_HEAD - with("A: \r\n").len();
    assert!(read(&with(&long(room))).unwrap().is_some());
    assert_eq!(refused(&with(&long(room + 1))), Reject::HeadTooLong);

    let endless = with(&long(MAX_HEAD));
    assert_eq!(
        refused(&endless[..MAX_HEAD]),
        Reject::HeadTooLong,
        "unterminated head"
    );
}

#[test]
fn only_our_own_host_is_answered() {
    let host = |line: &str| {
        let bytes = format!("GET / HTTP/1.1\r\n{line}\r\n");
        read(&bytes).map(|head| head.is_some())
    };

    for ours in [
        "localhost",
        "LOCALHOST:4600",
        "127.0.0.1",
        "127.0.0.1:4600",
        "[::1]",
        "[::1]:4600",
        "127.1.2.3:4600",
    ] {
        assert_eq!(host(&format!("Host: {ours}\r\n")), Ok(true), "{ours}");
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
            Err(Reject::ForeignHost),
            "{foreign}"
        );
    }

    for wrong in [
        "",
        "Host:\r\n",
        "Host: a b\r\n",
        "Host: a@b\r\n",
        "Host: a/b\r\n",
        "Host: localhost:+4600\r\n",
        "Host: localhost\r\nHost: localhost\r\n",
    ] {
        let bytes = format!("GET / HTTP/1.1\r\n{wrong}\r\n");
        malformed(&bytes);
        assert!(Request::read(bytes.as_bytes(), None).is_err(), "{wrong}");
    }

    let any = b"GET / HTTP/1.1\r\nHost: some.name:1\r\n\r\n";
    assert!(matches!(Request::read(any, None), Ok(Arrived::Whole(_))));
}

#[test]
fn browsers_are_refused() {
    assert_eq!(
        refused(&with("Origin: http://localhost:4600\r\n")),
        Reject::Browser("Origin")
    );
    assert_eq!(
        refused(&with("Origin: null\r\n")),
        Reject::Browser("Origin")
    );
    assert_eq!(
        refused(&with("sec-fetch-site: same-origin\r\n")),
        Reject::Browser("Sec-Fetch-Site")
    );
}

#[test]
fn a_connection_ends_when_either_side_says_so() {
    for (line, keeps) in [
        ("", true),
        ("Connection: close\r\n", false),
        ("Connection: x, CLOSE\r\n", false),
        ("Connection: upgrade\r\n", true),
    ] {
        let form = read(&with(line)).unwrap().unwrap().form;
        assert_eq!(form.keep_alive, keeps, "{line}");
    }
}

/// Generates a valid request with up to three fragments inserted at random positions.
fn nearly_a_request() -> impl Strategy<Value = Vec<u8>> {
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
        let mut bytes = (with("A: b\r\n") + "1\r\nx\r\n0\r\n\r\n").into_bytes();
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
    fn a_verdict_is_final(bytes in nearly_a_request(), end in any::<prop::sample::Index>()) {
        let whole = Request::read(&bytes, PORT);
        match Request::read(&bytes[..end.index(bytes.len())], PORT) {
            Ok(Arrived::Expectation | Arrived::Partial) => {}
            Ok(early) => prop_assert_eq!(whole, Ok(early)),
            Err(_) => prop_assert!(whole.is_err()),
        }
    }

    /// An accepted head has exactly one host, at most one framing header, no NUL bytes, and only CR
    /// LF line endings.
    #[test]
    fn a_valid_head_is_unambiguous(bytes in nearly_a_request()) {
        if let Ok(Arrived::Whole(request)) = Request::read(&bytes, PORT) {
            let text = String::from_utf8_lossy(&bytes[..request.length]).to_lowercase();
            let (head, _) = text.split_once("\r\n\r\n").unwrap();
            prop_assert!(head.split("\r\n").all(|line| !line.contains(['\r', '\n', '\0'])));
            let count = |name: &str| head.matches(&format!("\r\n{name}:")).count();
            prop_assert_eq!(count("host"), 1);
            prop_assert!(count("content-length") + count("transfer-encoding") <= 1);
            prop_assert!(request.path.starts_with('/'));
        }
    }
}
