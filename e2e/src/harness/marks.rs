//! Requests for marks, and the calls that send them.

use std::time::Duration;

use pawl_lock::{
    BackendToken, Key, Occurrence,
    backend::AcquireRequest,
    mark::{Mark, MarkChange, MarkRequest, MarkResponse},
};

use super::{BackendHandle, expect_response};

/// Parses the name of an occurrence.
pub fn occurrence(name: &str) -> Occurrence {
    Occurrence::try_new(name).expect("a valid occurrence")
}

/// Builds the request with which the first lease of a hold marks the occurrence `name` as done.
pub fn done_request(
    attempt: &AcquireRequest,
    token: BackendToken,
    name: &str,
    keep: Duration,
) -> MarkRequest {
    MarkRequest {
        change: MarkChange::Add {
            occurrence: occurrence(name),
            owner: attempt.owner.clone(),
            keep,
        },
        ..forget_request(attempt, token)
    }
}

/// Builds the request with which the first lease of a hold forgets the key's mark.
pub fn forget_request(attempt: &AcquireRequest, token: BackendToken) -> MarkRequest {
    let first_lease = 0;
    MarkRequest {
        key: attempt.key.clone(),
        hold: attempt.hold,
        token: token
            .fencing_token(first_lease)
            .expect("every hold has a first lease"),
        change: MarkChange::Forget,
    }
}

impl BackendHandle {
    /// Reads a key's mark, as an inspection does.
    pub async fn read_mark(&self, key: &Key) -> Option<Mark> {
        expect_response("read_mark", self.backend.read_mark(key, None)).await
    }

    /// Returns whether a key's mark lists the occurrence `name`.
    pub async fn is_done(&self, key: &Key, name: &str) -> bool {
        let occurrence = occurrence(name);
        let call = self.backend.read_mark(key, Some(&occurrence));
        let mark = expect_response("read_mark", call).await;
        mark.is_some_and(|mark| mark.is_done)
    }

    /// Sends a change of a mark, and returns the response.
    pub async fn change_mark(&self, request: &MarkRequest) -> MarkResponse {
        expect_response("change_mark", self.backend.change_mark(request)).await
    }

    /// Sends a change of a mark, and asserts that it is applied.
    pub async fn expect_applied(&self, request: &MarkRequest) {
        let response = self.change_mark(request).await;
        assert_eq!(response, MarkResponse::Applied, "{request:?}");
    }
}
