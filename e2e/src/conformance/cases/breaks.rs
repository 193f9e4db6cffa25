//! Requests to break a lease, and their responses.

use std::time::Duration;

use pawl_lock::{
    BackendToken, FencingToken, Key,
    backend::{AcquireRequest, BackendEvent, ReleaseRequest},
    breaks::{BreakMessage, BreakNote, BreakWrite, BreakableHold},
    lease::LockMode,
};
use tokio::time::sleep;

use crate::{
    conformance::{CaseContext, context::SHORT_TTL},
    harness::{
        AcquireRequestExt as _, BackendHandle, assert_extended, expect_response, release_request,
        wait_for,
    },
};

/// A reason with the characters that the backends use as separators or escapes.
const REASON: &str = "100% 'hung';break=2 \"ä\"\\\n\0";

fn request(token: BackendToken) -> BreakNote {
    BreakNote::request(None, token.first(), REASON)
}

fn response(request: &BreakNote) -> BreakNote {
    request.response(BreakMessage::NotFound {
        leases: Vec::new(),
        omitted: 0,
    })
}

async fn read(sidecar: &BackendHandle, key: &Key) -> Vec<BreakableHold> {
    expect_response(
        "a read of the notes",
        sidecar.backend.read_breaks(key, Duration::ZERO),
    )
    .await
}

async fn write(sidecar: &BackendHandle, hold: &AcquireRequest, note: &BreakNote) {
    let write = BreakWrite {
        key: hold.key.clone(),
        hold: hold.hold,
        note: note.clone(),
    };
    expect_response("a write of a note", sidecar.backend.write_break(&write)).await;
}

/// Returns the note of a hold, which must exist.
async fn note_of(sidecar: &BackendHandle, hold: &AcquireRequest) -> Option<BreakNote> {
    let holds = read(sidecar, &hold.key).await;
    let stored = holds.into_iter().find(|it| it.id == Some(hold.hold));
    stored.expect("the hold should be listed").note
}

/// A note outlasts renewals, is replaced only by a later revision, and ends with its hold.
pub async fn a_break_note_lasts_as_long_as_its_hold(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;

    for mode in [LockMode::Exclusive, LockMode::Shared] {
        let key = cx.new_key();
        assert_eq!(read(&b, &key).await, []);
        let hold = cx.attempt(&key, &a.profile()).with_mode(mode);
        let token = a.expect_granted(&hold).await.token;
        let holds = read(&b, &key).await;
        assert_eq!((holds[0].mode, holds[0].token), (mode, token));

        let request = request(token);
        write(&b, &hold, &request).await;
        write(&b, &hold, &BreakNote::request(None, FencingToken::MIN, "r")).await;
        assert_extended(a.renew(&hold, token).await);
        assert_eq!(note_of(&a, &hold).await.as_ref(), Some(&request));

        write(&a, &hold, &response(&request)).await;
        write(&b, &hold, &request).await;
        assert_eq!(note_of(&b, &hold).await, Some(response(&request)));

        a.expect_released(&hold, token).await;
        let next = cx.attempt(&key, &a.profile()).with_mode(mode);
        a.acquire_until_granted(&next).await;
        let late_request = BreakNote::request(Some(&response(&request)), token.first(), "r");
        write(&b, &hold, &late_request).await;
        assert_eq!(note_of(&b, &next).await, None);
    }
}

/// Each shared hold has a note of its own.
pub async fn a_break_note_belongs_to_one_shared_hold(cx: &CaseContext) {
    let [a, b, c] = cx.sidecars().await;
    let key = cx.new_key();
    let [one, other] = [(); 2].map(|()| cx.attempt(&key, &a.profile()).with_mode(LockMode::Shared));
    let request = request(a.expect_granted(&one).await.token);
    b.expect_granted(&other).await;

    write(&c, &one, &request).await;

    assert_eq!(note_of(&c, &one).await, Some(request));
    assert_eq!(note_of(&c, &other).await, None);
}

/// The renewals of one ttl find a request, even if a heartbeat has taken them over, and then
/// report it until it has a response.
pub async fn renewals_report_a_break_request(cx: &CaseContext) {
    const TTL: Duration = Duration::from_secs(3);
    let [a, b] = cx.sidecars().await;

    for mode in [LockMode::Exclusive, LockMode::Shared] {
        let key = cx.new_key();
        let hold = cx.attempt(&key, &a.profile()).with_mode(mode).with_ttl(TTL);
        let token = a.expect_granted(&hold).await.token;
        let is_reported_by_renewal = async || {
            a.clear_events();
            assert_extended(a.renew(&hold, token).await);
            let key = key.clone();
            a.events().contains(&BackendEvent::BreakRequested { key })
        };
        for _ in 0..3 {
            assert!(!is_reported_by_renewal().await);
        }

        let request = request(token);
        write(&b, &hold, &request).await;
        sleep(TTL / 3).await;
        if !is_reported_by_renewal().await {
            sleep(TTL / 3).await;
            assert!(is_reported_by_renewal().await, "{mode}");
        }
        assert!(is_reported_by_renewal().await, "{mode}, repeated");

        write(&a, &hold, &response(&request)).await;
        assert!(
            !is_reported_by_renewal().await,
            "{mode}, after the response"
        );
    }
}

/// The holder's sidecar relies on this to keep its response readable.
pub async fn a_break_note_stays_for_the_min_hold(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let (key, hold, token) = cx.hold_new_key(&a).await;
    let response = response(&request(token));
    write(&a, &hold, &response).await;

    let release = ReleaseRequest {
        remaining_min_hold: Duration::from_secs(30),
        ..release_request(&hold, token)
    };
    expect_response("a release", a.backend.release(&release)).await;

    // Some nodes of a quorum may get the release later.
    wait_for("the released hold")
        .until(async || match &read(&b, &key).await[..] {
            [only] => (only.id, only.token, &only.note) == (None, token, &Some(response.clone())),
            _ => false,
        })
        .await;
}

/// The hold of a dead sidecar expires, however many requests it gets.
pub async fn break_requests_do_not_extend_a_hold(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let key = cx.new_key();
    let hold = cx.attempt(&key, &a.profile()).with_ttl(SHORT_TTL);
    let token = a.expect_granted(&hold).await.token;
    assert_extended(a.renew(&hold, token).await);
    drop(a);

    let mut note = request(token);
    wait_for("the end of the hold")
        .until(async || {
            note = BreakNote::request(Some(&note), token.first(), REASON);
            write(&b, &hold, &note).await;
            read(&b, &key).await.is_empty()
        })
        .await;
}
