//! Fuzzes the parts of a request that hyper leaves to the lock API.

use std::fmt::Display;

use pawl_sidecar::api::{
    body,
    fields::{
        AcquireBody, BreakBody, ForgetQuery, KeysQuery, ListQuery, ReleaseQuery, RenewBody,
        RunQuery,
    },
    query,
};

/// Checks `input` as a body and as a query string. No parser may panic or return a long error.
pub fn request(input: &[u8]) {
    let json = Some(b"application/json".as_slice());
    check_error(body::parse::<AcquireBody>(json, input));
    check_error(body::parse::<RenewBody>(json, input));
    check_error(body::parse::<BreakBody>(json, input));

    let text = String::from_utf8_lossy(input);
    check_error(query::parse::<ReleaseQuery>(&text));
    check_error(query::parse::<ForgetQuery>(&text));
    check_error(query::parse::<RunQuery>(&text));
    check_error(query::parse::<KeysQuery>(&text));
    check_error(query::parse::<ListQuery>(&text));
}

fn check_error<T>(result: Result<T, impl Display>) {
    if let Err(error) = result {
        assert!(error.to_string().len() < 1024, "{error}");
    }
}
