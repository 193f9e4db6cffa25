//! Lists the held keys of all sidecars, or the keys with a mark, in pages.
//!
//! A backend's cursor can name a key that the policy does not allow, and becomes part of a request
//! to the server. Callers therefore get it encrypted, and can neither read nor forge one.

use std::{rc::Rc, sync::LazyLock};

use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use pawl_lock::{BackendError, KeyPrefix, backend::KeyPage};

use super::{
    ApiState,
    error::ApiError,
    fields::KeysQuery,
    response::Response,
    step::NextStep,
    view::{self, ListedState},
};
use crate::engine::{Engine, EngineError, Policy};

/// The key of all cursors, which therefore end with the process.
static CURSOR_KEY: LazyLock<RandomizedNonceKey> = LazyLock::new(|| {
    let secret: [u8; 32] = rand::random();
    RandomizedNonceKey::new(&AES_256_GCM, &secret).expect("the key has the algorithm's length")
});

const FOREIGN_CURSOR: ApiError = ApiError::InvalidParameter(
    "the cursor is not from this sidecar's list of this policy and prefix; start the list again",
);
const STALE_CURSOR: ApiError = ApiError::InvalidParameter(
    "the backend has restarted, failed over, moved keys or compacted its history since the first \
     page, so the list could miss some keys; start it again",
);

/// `GET /v1/keys/{policy}`: returns one page of the held keys.
pub(super) fn list_held(
    api: &ApiState,
    policy: Rc<Policy>,
    query: KeysQuery,
) -> Result<NextStep, ApiError> {
    list(api, "keys", policy, query, Engine::list_keys)
}

/// `GET /v1/marks/{policy}`: returns one page of the keys that have a mark.
pub(super) fn list_marks(
    api: &ApiState,
    policy: Rc<Policy>,
    query: KeysQuery,
) -> Result<NextStep, ApiError> {
    list(api, "marks", policy, query, Engine::list_marks)
}

/// Returns one page of the keys that start with the prefix, which `read` gets from the engine. A
/// cursor is valid only for the list with the same `name`.
fn list<T: ListedState>(
    api: &ApiState,
    name: &str,
    policy: Rc<Policy>,
    KeysQuery { prefix, cursor }: KeysQuery,
    read: impl AsyncFnOnce(
        &Engine,
        &Policy,
        &KeyPrefix,
        Option<String>,
    ) -> Result<KeyPage<T>, EngineError>
    + 'static,
) -> Result<NextStep, ApiError> {
    let prefix = prefix.unwrap_or_default();
    let list_id = [
        name,
        policy.name().as_str(),
        policy.backend_name(),
        prefix.as_str(),
    ]
    .join("\n");
    let cursor = cursor.map(|sealed| open_cursor(&list_id, &sealed).ok_or(FOREIGN_CURSOR));
    let cursor = cursor.transpose()?;

    let engine = api.engine.clone();
    let large_response = api.limits.key_page();
    Ok(NextStep::Cancellable(Box::pin(async move {
        let large_response_permit = Some(large_response.await?);
        let page = read(&engine, &policy, &prefix, cursor).await;
        let mut page = page.map_err(explain_stale_cursor)?;

        let pause = match page.next_cursor {
            Some(_) => None,
            None => engine.find_pause(&policy).await?,
        };
        let pause = pause.map(|pause| view::recovery_pause(pause, engine.clock()));

        page.next_cursor = page.next_cursor.map(|next| seal_cursor(&list_id, next));
        let body = view::render_page(policy.name(), &page, pause, engine.clock().wall());
        Ok(Response {
            large_response_permit,
            ..Response::json(body)
        })
    })))
}

/// Reports a stale cursor as the caller's error, because no retry of that request can succeed.
fn explain_stale_cursor(error: EngineError) -> ApiError {
    match &error {
        EngineError::Backend { error, .. }
            if error.reason() == Some(BackendError::STALE_CURSOR) =>
        {
            STALE_CURSOR
        }
        _ => error.into(),
    }
}

/// Encrypts a backend's cursor, so that it opens only for the list with this id.
fn seal_cursor(list_id: &str, cursor: String) -> String {
    let mut bytes = cursor.into_bytes();
    let nonce = CURSOR_KEY
        .seal_in_place_append_tag(Aad::from(list_id), &mut bytes)
        .expect("a cursor is far shorter than the algorithm allows");
    BASE64_URL_SAFE_NO_PAD.encode([&nonce.as_ref()[..], &bytes].concat())
}

/// Reverses [`seal_cursor`]. Returns `None` for any text that it has not returned for this list.
fn open_cursor(list_id: &str, sealed: &str) -> Option<String> {
    let mut bytes = BASE64_URL_SAFE_NO_PAD.decode(sealed).ok()?;
    let (nonce, encrypted) = bytes.split_first_chunk_mut::<NONCE_LEN>()?;

    let nonce = Nonce::assume_unique_for_key(*nonce);
    let cursor = CURSOR_KEY.open_in_place(nonce, Aad::from(list_id), encrypted);
    String::from_utf8(cursor.ok()?.to_vec()).ok()
}
