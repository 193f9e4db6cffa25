//! Routes requests to verbs and returns their answers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper::header::{HeaderMap, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use serde::Serialize;
use serde_json::json;

use super::fields::{Fields, USER};
use super::limits::{MAX_BODY, MAX_DELAY, MAX_TOKEN, READ_LIMIT};
use super::problem::BankError;
use super::response::typed;
use super::teller::Caller;
use super::{Bank, api, page, report};
use crate::units::parse_duration;

/// Answers a request.
pub(super) async fn answer(bank: Arc<Bank>, request: Request<Incoming>) -> Response<Full<Bytes>> {
    let (method, path) = (request.method().clone(), request.uri().path().to_owned());
    let answer = route(&bank, request).await;
    match &answer {
        Ok(answer) => tracing::debug!(%method, path, status = answer.status().as_u16(), "answered"),
        Err(error) => tracing::debug!(%method, path, code = error.code(), %error, "refused"),
    }
    answer.unwrap_or_else(|error| error.response())
}

async fn route(
    bank: &Bank,
    request: Request<Incoming>,
) -> Result<Response<Full<Bytes>>, BankError> {
    let path = request.uri().path().to_owned();
    let segments: Vec<&str> = path.split('/').skip(1).collect();
    let method = request.method().clone();
    // Clients use both `/api/order/1` and `/api/orders/1`.
    let caller = || caller(request.headers());
    Ok(match (segments.as_slice(), &method) {
        (["api", "balance", "init"], &Method::POST) => {
            let fields = body(request, api::balance::INIT).await?;
            ok(&api::balance::init(bank, fields).await?)
        }
        (["api", "balance", "init"], _) => return Err(BankError::Method("POST")),
        (["api", "balance"], &Method::GET) => ok(&api::balance::get(bank, USER).await?),
        (["api", "balance", user_id], &Method::GET) => ok(&api::balance::get(bank, user_id).await?),
        (["api", "balance"] | ["api", "balance", _], _) => return Err(BankError::Method("GET")),
        (["api", "deduct"], &Method::POST) => {
            let (caller, fields) = (caller()?, body(request, api::deduct::DEDUCT).await?);
            ok(&api::deduct::deduct(bank, fields, caller).await?)
        }
        (["api", "payment"], &Method::POST) => {
            let (caller, fields) = (caller()?, body(request, api::payment::PAYMENT).await?);
            ok(&api::payment::pay(bank, fields, caller).await?)
        }
        (["api", "order" | "orders"], &Method::POST) => {
            let (caller, fields) = (caller()?, body(request, api::orders::NEW).await?);
            let order = api::orders::place(bank, fields, caller).await?;
            json_of(StatusCode::CREATED, &order)
        }
        (["api", "deduct" | "payment" | "order" | "orders"], _) => {
            return Err(BankError::Method("POST"));
        }
        (["api", "order" | "orders", id], &Method::GET) => ok(&api::orders::get(bank, id).await?),
        (["api", "order" | "orders", id], &Method::POST) => {
            let (caller, fields) = (caller()?, body(request, api::orders::NEW_OR_CHANGE).await?);
            let (status, answer) = api::orders::post(bank, id, fields, caller).await?;
            json_of(status, &answer)
        }
        (["api", "order" | "orders", id], &Method::PATCH) => {
            let (caller, fields) = (caller()?, body(request, api::orders::CHANGE).await?);
            ok(&api::orders::patch(bank, id, fields, caller).await?)
        }
        (["api", "order" | "orders", _], _) => return Err(BankError::Method("GET, POST, PATCH")),
        (["api", "status"], &Method::GET) => ok(&report::own(bank).await),
        (["api", "overview"], &Method::GET) => ok(&report::overview(bank).await?),
        (["livez"], &Method::GET) => ok(&json!({"status": "ok"})),
        (["readyz"], &Method::GET) => {
            bank.teller.store.totals().await?;
            ok(&json!({"status": "ok"}))
        }
        (["metrics"], &Method::GET) => {
            let text = bank.metrics.text(&bank.teller.store.totals().await?);
            typed("text/plain; version=0.0.4; charset=utf-8", text.into())
        }
        (["api", "status" | "overview"] | ["livez" | "readyz" | "metrics"], _) => {
            return Err(BankError::Method("GET"));
        }
        ([name], &Method::GET) => page::file(name).ok_or(BankError::NoRoute)?,
        _ => return Err(BankError::NoRoute),
    })
}

/// The caller's headers.
fn caller(headers: &HeaderMap) -> Result<Caller, BankError> {
    let text = |name: &'static str| match headers.get(name).map(HeaderValue::to_str) {
        None => Ok(None),
        Some(Ok(text)) => Ok(Some(text)),
        Some(Err(_)) => Err(BankError::Invalid(format!("{name}: write ASCII"))),
    };
    let token = text("x-fence-token")?.map(|text| match text.parse() {
        Ok(token) if (1..=MAX_TOKEN).contains(&token) => Ok(token),
        _ => Err(BankError::Invalid(format!(
            "X-Fence-Token: write a whole number from 1 to {MAX_TOKEN}"
        ))),
    });
    // A number without a unit is in milliseconds.
    let parse_delay = |text: &str| match text.parse::<u32>() {
        Ok(ms) => Ok(Duration::from_millis(ms.into())),
        Err(_) => parse_duration(text),
    };
    let delay = text("x-simulate-delay")?.map(|text| match parse_delay(text) {
        Ok(delay) if delay <= MAX_DELAY => Ok(delay),
        Ok(_) => Err(BankError::Invalid(format!(
            "X-Simulate-Delay: at most {}s, or {} as a number of milliseconds",
            MAX_DELAY.as_secs(),
            MAX_DELAY.as_millis()
        ))),
        Err(error) => Err(BankError::Invalid(format!("X-Simulate-Delay: {error}"))),
    });
    Ok(Caller {
        token: token.transpose()?,
        delay: delay.transpose()?.unwrap_or(Duration::ZERO),
    })
}

/// Reads a body that may have the fields `known`. It is parsed as JSON whatever its media type, because `curl -d`
/// declares a form.
async fn body(request: Request<Incoming>, known: &[&str]) -> Result<Fields, BankError> {
    let whole = Limited::new(request.into_body(), MAX_BODY).collect();
    let bytes = match tokio::time::timeout(READ_LIMIT, whole).await {
        Err(_) => return Err(BankError::Slow),
        Ok(Err(e)) if e.is::<LengthLimitError>() => return Err(BankError::TooLarge),
        Ok(Err(_)) => return Err(BankError::Malformed("the body was cut off".to_owned())),
        Ok(Ok(body)) => body.to_bytes(),
    };
    Fields::read(&bytes, known)
}

fn ok(value: &impl Serialize) -> Response<Full<Bytes>> {
    json_of(StatusCode::OK, value)
}

fn json_of(status: StatusCode, value: &impl Serialize) -> Response<Full<Bytes>> {
    // With a newline, so that a terminal shows answers on separate lines.
    let text = serde_json::to_string(value).unwrap_or_default() + "\n";
    let mut response = typed("application/json", text.into());
    *response.status_mut() = status;
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs
            .iter()
            .map(|(n, v)| {
                (
                    hyper::header::HeaderName::from_static(n),
                    HeaderValue::from_static(v),
                )
            })
            .collect()
    }

    #[test]
    fn a_callers_headers_are_read_or_refused() {
        let read = caller(&headers(&[
            ("x-fence-token", "9007199254740991"),
            ("x-simulate-delay", "250ms"),
        ]))
        .unwrap();
        assert_eq!(
            (read.token, read.delay),
            (Some(MAX_TOKEN), Duration::from_millis(250))
        );
        for bad in ["0", "-1", "1.5", "9007199254740992", "", "x"] {
            let e = caller(&headers(&[("x-fence-token", bad)])).unwrap_err();
            assert_eq!(e.code(), "invalid", "{bad}");
        }
        let ten = caller(&headers(&[("x-simulate-delay", "10000")])).unwrap();
        assert_eq!(ten.delay, Duration::from_secs(10), "milliseconds");
        for bad in ["300001", "301s", "-1s", "-1", "1.5", ""] {
            assert!(
                caller(&headers(&[("x-simulate-delay", bad)])).is_err(),
                "{bad}"
            );
        }
    }
}
