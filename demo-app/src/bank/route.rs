//! Routes requests to their handlers, and turns the results into responses.

use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper::header::HeaderMap;
use hyper::{Request, Response, StatusCode};
use serde::Serialize;
use serde_json::json;

use super::limits::{MAX_BODY_BYTES, MAX_DELAY, MAX_TOKEN, READ_TIMEOUT};
use super::response::{build_response, json_line};
use super::{
    Bank, api, fields::RequestFields, metrics, operation::CallerHeaders, page, problem::BankError,
    report, timeline,
};
use crate::store::DEFAULT_USER_ID;
use crate::units::parse_duration;

/// Handles one request. Errors are returned as problem documents.
pub(super) async fn handle_request(
    bank: Arc<Bank>,
    request: Request<Incoming>,
) -> Response<String> {
    let method = request.method().clone();
    let path = request.uri().path().to_owned();
    // The path starts with a slash, so its first segment is empty.
    let segments: Vec<&str> = path.split('/').skip(1).collect();

    let result = match allowed_methods(&segments) {
        None => Err(BankError::NoRoute),
        Some(allowed) if !allowed.split(", ").any(|m| m == method) => {
            Err(BankError::MethodNotAllowed(allowed))
        }
        Some(_) if method == "GET" => handle_read(&bank, &segments).await,
        Some(_) => handle_write(&bank, &segments, request).await,
    };

    match &result {
        Ok(response) => {
            tracing::debug!(%method, path, status = response.status().as_u16(), "handled");
        }
        Err(error) => tracing::debug!(%method, path, code = error.code(), %error, "refused"),
    }

    result.unwrap_or_else(|error| error.to_response())
}

/// Returns the methods that a path allows, formatted for an `Allow` header, or `None` for an
/// unknown path. Clients use both `/api/order/1` and `/api/orders/1`.
fn allowed_methods(path: &[&str]) -> Option<&'static str> {
    match path {
        ["api", "balance", "init"] | ["api", "deduct" | "payment" | "order" | "orders"] => {
            Some("POST")
        }
        ["api", "order" | "orders", _] => Some("GET, POST, PATCH"),
        ["api", "balance", _]
        | ["api", "balance" | "status" | "overview" | "timeline"]
        | ["livez" | "readyz" | "metrics"] => Some("GET"),
        [name] => page::file(name).map(|_| "GET"),
        _ => None,
    }
}

/// Handles a `GET` request.
async fn handle_read(bank: &Bank, path: &[&str]) -> Result<Response<String>, BankError> {
    Ok(match path {
        ["api", "balance"] => ok_json(&api::get_account(bank, DEFAULT_USER_ID).await?),
        ["api", "balance", user_id] => ok_json(&api::get_account(bank, user_id).await?),
        ["api", "order" | "orders", id] => ok_json(&api::get_order(bank, id).await?),
        ["api", "status"] => ok_json(&report::build_report(bank).await),
        ["api", "overview"] => ok_json(&report::overview(bank).await?),
        ["api", "timeline"] => ok_json(&timeline::history(bank).await?),
        ["livez"] => ok_json(&json!({"status": "ok"})),
        ["readyz"] => {
            // The bank is ready if a query on its store succeeds.
            bank.store.totals().await?;
            ok_json(&json!({"status": "ok"}))
        }
        ["metrics"] => {
            let totals = bank.store.totals().await?;
            let text = metrics::render(&totals, bank.mode, &bank.deductions.lock())?;
            let media_type = "text/plain; version=0.0.4; charset=utf-8";
            build_response(StatusCode::OK, media_type, text)
        }
        _ => {
            let (media_type, text) = page::file(&path.join("/")).ok_or(BankError::NoRoute)?;
            build_response(StatusCode::OK, media_type, text.to_owned())
        }
    })
}

/// Handles a `POST` or `PATCH` request.
async fn handle_write(
    bank: &Bank,
    path: &[&str],
    request: Request<Incoming>,
) -> Result<Response<String>, BankError> {
    let (head, body) = request.into_parts();
    let caller = parse_caller_headers(&head.headers)?;
    let body = &read_fields(body).await?;

    let create = async |id: &str| {
        let order = api::create_order(bank, id, body, caller).await?;
        Ok(build_response(
            StatusCode::CREATED,
            "application/json",
            json_line(&order),
        ))
    };

    match path {
        ["api", "balance", "init"] => Ok(ok_json(&api::open_account(bank, body).await?)),
        ["api", "deduct"] => Ok(ok_json(&api::deduct(bank, body, caller).await?)),
        ["api", "payment"] => Ok(ok_json(&api::pay(bank, body, caller).await?)),
        // Random 32-bit ids can collide. The caller then gets a 409, and a retry picks another id.
        ["api", "order" | "orders"] => create(&format!("{:08x}", rand::random::<u32>())).await,
        ["api", "order" | "orders", id] if head.method == "PATCH" || body.status()?.is_some() => {
            Ok(ok_json(&api::change_order(bank, id, body, caller).await?))
        }
        ["api", "order" | "orders", id] => create(id).await,
        _ => Err(BankError::NoRoute),
    }
}

/// Parses `X-Fence-Token` and `X-Simulate-Delay`.
fn parse_caller_headers(headers: &HeaderMap) -> Result<CallerHeaders, BankError> {
    // A value that is not ASCII is treated as empty, and therefore rejected.
    let header = |name| Some(headers.get(name)?.to_str().unwrap_or_default());

    let token = header("x-fence-token").map(|text| match text.parse() {
        Ok(token @ 1..=MAX_TOKEN) => Ok(token),
        _ => Err(format!(
            "X-Fence-Token: write a whole number from 1 to {MAX_TOKEN}"
        )),
    });

    let delay = header("x-simulate-delay").map_or(Ok(Duration::ZERO), |text| {
        let milliseconds = text.parse().map(Duration::from_millis);
        match milliseconds.or_else(|_| parse_duration(text)) {
            Ok(delay) if delay <= MAX_DELAY => Ok(delay),
            _ => Err(format!(
                "X-Simulate-Delay: write a duration like 5s, or a number of milliseconds; at most {MAX_DELAY:?}"
            )),
        }
    });

    Ok(CallerHeaders {
        token: token.transpose().map_err(BankError::Invalid)?,
        delay: delay.map_err(BankError::Invalid)?,
    })
}

/// Reads and parses a request body, enforcing the size limit and the read timeout.
async fn read_fields(body: Incoming) -> Result<RequestFields, BankError> {
    match tokio::time::timeout(READ_TIMEOUT, Limited::new(body, MAX_BODY_BYTES).collect()).await {
        Ok(Ok(body)) => RequestFields::parse(&body.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(BankError::BodyTooLarge),
        Ok(Err(_)) => Err(BankError::Malformed("the body was cut off".to_owned())),
        Err(_) => Err(BankError::BodyTimeout),
    }
}

fn ok_json(value: &impl Serialize) -> Response<String> {
    build_response(StatusCode::OK, "application/json", json_line(value))
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderValue;

    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs
            .iter()
            .map(|(name, value)| {
                (
                    hyper::header::HeaderName::from_static(name),
                    HeaderValue::from_static(value),
                )
            })
            .collect()
    }

    #[test]
    fn caller_headers_are_parsed_and_validated() {
        let parsed = parse_caller_headers(&headers(&[
            ("x-fence-token", "9007199254740991"),
            ("x-simulate-delay", "250ms"),
        ]))
        .unwrap();
        assert_eq!(
            (parsed.token, parsed.delay),
            (Some(MAX_TOKEN), Duration::from_millis(250))
        );

        for invalid in ["0", "-1", "1.5", "9007199254740992", "", "x"] {
            let error = parse_caller_headers(&headers(&[("x-fence-token", invalid)])).unwrap_err();
            assert_eq!(error.code(), "invalid", "{invalid}");
        }

        let bare_number = parse_caller_headers(&headers(&[("x-simulate-delay", "10000")])).unwrap();
        assert_eq!(
            bare_number.delay,
            Duration::from_secs(10),
            "a bare number means milliseconds"
        );
        for invalid in ["300001", "301s", "-1s", "-1", "1.5", ""] {
            assert!(
                parse_caller_headers(&headers(&[("x-simulate-delay", invalid)])).is_err(),
                "{invalid}"
            );
        }
    }
}
