//! Fuzzes the bytes that a client sends to the lock API.

use pawl_lock::Key;
use pawl_sidecar::api::{
    body::RequestBody,
    query::RequestQuery,
    request::{MAX_BODY_BYTES, MAX_HEAD_BYTES, MAX_TARGET_BYTES, ParseStatus, Request},
    route::{self, ApiVerb, Route},
};

const PORT: Option<u16> = Some(8080);

/// Checks `input` as an HTTP request.
///
/// Once the parser has accepted or rejected a request, further bytes do not change the result, so
/// it does not matter how the request is split into reads. An accepted request is within all
/// limits, and is also accepted on a Unix socket.
pub fn request(input: &[u8]) {
    let whole = Request::parse(input, PORT);
    for end in (0..input.len()).step_by(1 + input.len() / 256) {
        match Request::parse(&input[..end], PORT) {
            Ok(ParseStatus::ExpectsContinue | ParseStatus::Partial) => {}
            Ok(early) => assert_eq!(whole, Ok(early), "after {end} bytes"),
            Err(_) => assert!(whole.is_err(), "after {end} bytes"),
        }
    }

    let Ok(ParseStatus::Complete(request)) = &whole else {
        return;
    };
    assert_eq!(Request::parse(input, None), whole);

    let head = input[..request.encoded_len]
        .windows(4)
        .position(|end| end == b"\r\n\r\n");
    assert!(head.is_some_and(|head| head + 4 <= MAX_HEAD_BYTES));

    check_accepted_request(request);
    check_query(request.query);
    check_body(&request.body);
}

/// Checks that an accepted request is within the size limits, and that none of its values contains
/// a byte that could inject a line or a field elsewhere.
fn check_accepted_request(request: &Request<'_>) {
    assert!(request.path.starts_with('/'));
    assert!(request.path.len() + request.query.len() <= MAX_TARGET_BYTES);
    assert!(request.body.len() <= MAX_BODY_BYTES);
    for text in [request.method, request.path, request.query] {
        assert!(text.bytes().all(|byte| byte.is_ascii_graphic()), "{text:?}");
    }

    let headers = &request.headers;
    let values = [
        headers.content_type,
        headers.accept,
        headers.authorization,
        headers.idempotency_key,
        headers.traceparent,
        headers.tracestate,
    ];
    for value in values.into_iter().flatten() {
        let is_plain = |byte: &u8| *byte == b'\t' || !byte.is_ascii_control();
        assert!(value.iter().all(is_plain), "{value:?}");
    }

    if let Some(route) = Route::parse(request.method, request.path)
        && let Ok(key) = route::decode_key(route.tail)
    {
        assert_eq!(Key::try_new(key.as_str()), Ok(key));
    }
}

/// Checks that a query sets only the parameters that its verb allows, and that error messages are
/// short.
fn check_query(text: &str) {
    for verb in [ApiVerb::Release, ApiVerb::Forget, ApiVerb::Once] {
        match RequestQuery::parse(text, verb) {
            Ok(query) => {
                assert!(!query.is_done || verb == ApiVerb::Release);
                assert!(query.keep.is_none() || query.is_done);
                assert!(query.wait.is_none() || verb == ApiVerb::Forget);
            }
            Err(error) => assert!(error.to_string().len() < 1024, "{error}"),
        }
    }
}

/// Checks that a body sets only the fields that its verb allows, and that error messages are short.
fn check_body(bytes: &[u8]) {
    for verb in [
        ApiVerb::Acquire,
        ApiVerb::AcquireMultiple,
        ApiVerb::Once,
        ApiVerb::Renew,
        ApiVerb::Break,
        ApiVerb::Release,
    ] {
        match RequestBody::parse(Some(b"application/json"), bytes, verb) {
            Ok(body) => {
                assert!(body.keys.is_none() || verb == ApiVerb::AcquireMultiple);
                assert!(body.options.once.is_none() || verb == ApiVerb::Once);
                assert!(body.fencing_token.is_none() || verb == ApiVerb::Break);
                assert!(body == RequestBody::default() || verb != ApiVerb::Release);
            }
            Err(error) => assert!(error.to_string().len() < 1024, "{error}"),
        }
    }
}
