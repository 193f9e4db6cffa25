//! Listing the held keys and the marks of a scope.

use std::{collections::BTreeSet, time::Duration};

use futures::{StreamExt as _, future::join_all, stream};
use pawl_backends::Scope;
use pawl_lock::{
    Key, Owner,
    backend::BusyReason,
    lease::LockMode,
    mark::{DEFAULT_KEEP, MarkChange, MarkRequest},
};

use crate::{
    conformance::{CaseContext, context::SHORT_TTL},
    harness::{
        AcquireRequestExt as _, TIMEOUT, assert_extended, done_request, expect_response,
        forget_request, key, occurrence, owner, wait_for,
    },
};

/// Each key has its holders and waiters. Released keys and those of other scopes are left out.
pub async fn a_list_has_the_held_keys_of_its_scope(cx: &CaseContext) {
    let a = cx.sidecar_on("web-1").await;
    let b = cx.sidecar_on("web-2").await;
    let attempt = |name| cx.attempt(&key(name), &a.profile());
    assert_eq!(b.list_held("").await.len(), 0);

    let exclusive = attempt("exclusive").with_owner("ann");
    let token = a.expect_granted(&exclusive).await.token;
    let waiter = attempt("exclusive").queued_with_age(Duration::ZERO);
    b.expect_busy(&waiter).await;
    for sidecar in [&a, &b] {
        let shared = attempt("shared").with_mode(LockMode::Shared);
        sidecar.expect_granted(&shared).await;
    }
    let (_, released, released_token) = cx.hold_new_key(&a).await;
    a.expect_released(&released, released_token).await;

    let prefix = cx.scope().as_str();
    let other_scope = Scope::with_prefix(prefix).expect("a valid prefix");
    let stranger = cx.sidecar_in(&other_scope).await;
    stranger.expect_granted(&attempt("foreign")).await;

    let held = cx.sidecar_on("laptop").await.list_held("").await;
    assert_eq!(Vec::from_iter(held.keys()), ["exclusive", "shared"]);
    assert_eq!(held["shared"].holders.len(), 2);
    assert_eq!(held["exclusive"].waiters, 1);

    let holder = &held["exclusive"].holders[0];
    assert_eq!(holder.owner, owner("ann"));
    assert_eq!(holder.host, Some(owner("web-1")));
    assert_eq!(holder.token, Some(token));
    assert!(holder.held_for.is_some());
}

/// Each key has its newest run, and says whether that still counts. Keys without an occurrence that
/// counts, and those of other scopes, are left out.
pub async fn a_list_has_the_marks_of_its_scope(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    assert_eq!(b.list_marks("").await.len(), 0);

    let add = |name, keep| MarkChange::Add {
        occurrence: occurrence(name),
        owner: owner("ann"),
        keep,
    };
    let monday = || add("monday", DEFAULT_KEEP);
    let tuesday = || add("tuesday", DEFAULT_KEEP);
    let brief = || add("tuesday", Duration::from_millis(1));
    let forget = MarkChange::ForgetOccurrence(occurrence("tuesday"));

    let other_scope = Scope::with_prefix(cx.scope().as_str()).expect("a valid prefix");
    let stranger = cx.sidecar_in(&other_scope).await;
    for (sidecar, name, changes) in [
        (&a, "done", vec![monday(), tuesday()]),
        (&a, "unnamed", vec![add("", DEFAULT_KEEP)]),
        (&a, "newest-expired", vec![monday(), brief()]),
        (&a, "newest-forgotten", vec![monday(), tuesday(), forget]),
        (&a, "expired", vec![brief()]),
        (&a, "forgotten", vec![monday(), MarkChange::Forget]),
        (&a, "only-held", vec![]),
        (&stranger, "foreign", vec![monday()]),
    ] {
        let hold = cx.attempt(&key(name), &sidecar.profile());
        let token = sidecar.expect_granted(&hold).await.token;
        for change in changes {
            // On Redlock, a read waits for the nodes that the last call has not waited for.
            sidecar.read_mark(&hold.key).await;
            let request = forget_request(&hold, token);
            sidecar
                .expect_applied(&MarkRequest { change, ..request })
                .await;
        }
    }

    let expected = [
        ("done", "tuesday", true),
        ("newest-expired", "tuesday", false),
        ("newest-forgotten", "tuesday", false),
        ("unnamed", "", true),
    ];
    let mut marks = wait_for("the brief runs to expire")
        .until_ok(async || {
            let marks = b.list_marks("").await;
            let rows = marks.iter().map(|(key, mark)| {
                let name = mark.last_success.occurrence.as_str();
                (key.as_str(), name, mark.is_done)
            });
            if rows.eq(expected) {
                Ok(marks)
            } else {
                Err(marks)
            }
        })
        .await;

    let listed = marks.remove("done").expect("a listed key").last_success;
    let read = b.read_mark(&key("done")).await.expect("a mark");
    assert_eq!(listed.owner, owner("ann"));
    assert_eq!(listed.token, read.last_success.token);
    // The nodes of a Redlock each have their own time.
    assert!(listed.at_ms.abs_diff(read.last_success.at_ms) < 10_000);
    assert!(listed.age < Duration::from_mins(1), "{listed:?}");
}

/// No character of a prefix has the meaning that it has in a glob, in `LIKE` or in an encoding.
pub async fn a_prefix_is_text(cx: &CaseContext) {
    let a = cx.sidecar().await;
    let names = [
        "a", "ab", "A", "a*", "a?", "a[b]", "a\\b", "a%", "a%25", "a_", "a'", "a}", "a}:e", "a}:d",
        "a$after", "a|b", "a/.b", "a b", "a\u{e4}", "a\u{f6}",
    ];
    for name in names {
        let hold = cx.attempt(&key(name), &a.profile());
        let token = a.expect_granted(&hold).await.token;
        a.expect_applied(&done_request(&hold, token, name, DEFAULT_KEEP))
            .await;
    }

    for prefix in names
        .into_iter()
        .chain(["", "*", "a[", "a\\", "a/.", "a%C3", "b"])
    {
        let expected = names.into_iter().filter(|name| name.starts_with(prefix));
        let expected: BTreeSet<String> = expected.map(String::from).collect();
        let listed: BTreeSet<String> = a.list_held(prefix).await.into_keys().collect();
        assert_eq!(listed, expected, "{prefix}");
        let marked: BTreeSet<String> = a.list_marks(prefix).await.into_keys().collect();
        assert_eq!(marked, expected, "{prefix}");
    }
}

/// A new sidecar tells the two apart, also where only a heartbeat shows that a holder is alive.
pub async fn a_renewed_hold_is_listed_as_held_and_a_dead_one_is_not(cx: &CaseContext) {
    let [alive, dead] = cx.sidecars().await;
    let ttl = 3 * SHORT_TTL;
    let attempt = |name| cx.attempt(&key(name), &alive.profile());

    let hold = attempt("alive").with_ttl(ttl);
    let token = alive.expect_granted(&hold).await.token;
    assert_extended(alive.renew(&hold, token).await);
    dead.expect_granted(&attempt("dead").with_ttl(ttl)).await;
    drop(dead);

    wait_for("the dead holder to be recognized")
        .until(async || {
            assert_extended(alive.renew(&hold, token).await);
            let held = cx.sidecar().await.list_held("").await;
            let is_in_use = |name| {
                held.get(name)
                    .is_some_and(|it| it.holders[0].reason == BusyReason::Held)
            };
            assert!(is_in_use("alive"), "{held:?}");
            !is_in_use("dead")
        })
        .await;
}

/// There are more keys than one page of any backend has.
pub async fn pages_miss_no_key_while_others_come_and_go(cx: &CaseContext) {
    const KEYS: usize = 1_100;
    let [a, b] = cx.sidecars().await;
    let mut missing: BTreeSet<_> = (0..KEYS).map(|_| cx.new_key()).collect();
    stream::iter(&missing)
        .for_each_concurrent(16, async |key| {
            a.acquire_until_granted(&cx.attempt(key, &a.profile()))
                .await;
        })
        .await;

    let mut cursor = None;
    loop {
        let page = expect_response("list_keys", b.list_page("", cursor.as_deref())).await;
        assert!(page.keys.len() < KEYS, "a page is not bounded");
        for listed in page.keys {
            missing.remove(&listed.key);
        }
        cursor = page.next_cursor;
        if cursor.is_none() {
            break;
        }

        let (_, hold, token) = cx.hold_new_key(&a).await;
        cx.hold_new_key(&a).await;
        a.expect_released(&hold, token).await;

        // These shift the position of every other key, in one direction and the other.
        for start in ["!", "~"] {
            let outer = key(&format!("{start}{}", cx.new_key()));
            a.acquire_until_granted(&cx.attempt(&outer, &a.profile()))
                .await;
        }
    }
    assert_eq!(missing, BTreeSet::new());
}

/// There are more keys than any batch has calls, and than a page of marks has on most servers. Some
/// servers store these letters in three times as many bytes.
pub async fn pages_and_batches_have_room_for_the_longest_names(cx: &CaseContext) {
    const KEYS: usize = 260;
    /// This fills a batch of acquires or releases.
    const AT_ONCE: usize = 64;
    let letters = |bytes| "\u{e4}".repeat(bytes / 2);
    let name = letters(Owner::MAX_LEN);
    // Resending would only add to the load of a slow server.
    let a = cx.sidecar_on(&name).await.resending_after(TIMEOUT);

    let acquires = stream::iter(0..KEYS).map(async |number| {
        let key = key(&format!("{number:03}{}", letters(Key::MAX_LEN - 3)));
        let hold = cx.attempt(&key, &a.profile()).with_owner(&name);
        let token = a.acquire_until_granted(&hold).await.token;
        a.expect_applied(&done_request(&hold, token, &name, DEFAULT_KEEP))
            .await;
        (hold, token)
    });
    let holds: Vec<_> = acquires.buffer_unordered(AT_ONCE).collect().await;

    let renewals = holds
        .iter()
        .map(|(hold, token)| a.renew_until_response(hold, *token));
    for response in join_all(renewals).await {
        assert_extended(response);
    }
    assert_eq!(a.list_held("").await.len(), KEYS);
    assert_eq!(a.list_marks("").await.len(), KEYS);

    stream::iter(&holds)
        .for_each_concurrent(AT_ONCE, |(hold, token)| a.expect_released(hold, *token))
        .await;
}
