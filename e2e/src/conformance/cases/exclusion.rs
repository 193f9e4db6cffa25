//! Mutual exclusion between holds, by mode, key and scope.

use pawl_backends::Scope;
use pawl_lock::{Key, lease::LockMode};

use crate::{conformance::CaseContext, harness::AcquireRequestExt as _};

/// While one attempt holds the key, it is busy for other attempts of the same sidecar and of
/// another one.
pub async fn exclusive_holds_exclude_each_other(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let (key, first, token) = cx.hold_new_key(&a).await;
    a.expect_busy(&cx.attempt(&key, &a.profile())).await;
    b.expect_busy(&cx.attempt(&key, &b.profile())).await;

    a.expect_released(&first, token).await;
    let second = cx.attempt(&key, &b.profile());
    let token = b.expect_granted(&second).await.token;
    a.expect_busy(&cx.attempt(&key, &a.profile())).await;
    b.expect_released(&second, token).await;
}

/// Any number of shared holds can coexist. An exclusive hold is granted only after the last of them
/// is released.
pub async fn shared_holds_coexist_and_exclude_exclusive_ones(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let key = cx.new_key();
    let shared = || cx.attempt(&key, &a.profile()).with_mode(LockMode::Shared);
    let holds = [shared(), shared(), shared()];
    let tokens = [
        a.expect_granted(&holds[0]).await.token,
        b.expect_granted(&holds[1]).await.token,
        b.expect_granted(&holds[2]).await.token,
    ];

    for (index, sidecar) in [&a, &b, &a].into_iter().enumerate() {
        let exclusive = cx.attempt(&key, &a.profile());
        sidecar.expect_busy(&exclusive).await;
        let owner = if index == 0 { &a } else { &b };
        owner.expect_released(&holds[index], tokens[index]).await;
    }

    b.expect_granted(&cx.attempt(&key, &b.profile())).await;
}

/// While a key is held exclusively, it is busy for shared attempts of any sidecar.
pub async fn an_exclusive_hold_excludes_shared_ones(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let (key, exclusive, token) = cx.hold_new_key(&a).await;
    let shared = cx.attempt(&key, &b.profile()).with_mode(LockMode::Shared);

    b.expect_busy(&shared).await;
    a.expect_busy(&shared).await;

    a.expect_released(&exclusive, token).await;
    b.expect_granted(&shared).await;
}

/// A hundred keys are held at once without conflicts.
pub async fn different_keys_are_independent(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let mut holds = Vec::new();
    for _ in 0..100 {
        let hold = cx.attempt(&cx.new_key(), &a.profile());
        let token = a.expect_granted(&hold).await.token;
        holds.push((hold, token));
    }

    for (hold, token) in &holds {
        b.expect_busy(&cx.attempt(&hold.key, &b.profile())).await;
        a.expect_released(hold, *token).await;
        b.expect_granted(&cx.attempt(&hold.key, &b.profile())).await;
    }
}

/// A key names different locks in different scopes, and the same lock in scopes with the same
/// prefix.
pub async fn scopes_are_independent_unless_they_have_the_same_prefix(cx: &CaseContext) {
    let prefix = cx.scope().as_str().replace('/', "-");
    let common_scope = Scope::with_prefix(&prefix).expect("a valid prefix");
    let nested_scope = Scope::with_prefix(&format!("{prefix}/key")).expect("a valid prefix");
    let key = Key::try_new("key/a").expect("a valid key");
    let key_suffix = Key::try_new("a").expect("a valid key");

    let in_case_scope = cx.sidecar().await;
    let first = cx.sidecar_in(&common_scope).await;
    let second = cx.sidecar_in(&common_scope).await;
    let in_nested_scope = cx.sidecar_in(&nested_scope).await;

    in_case_scope
        .expect_granted(&cx.attempt(&key, &in_case_scope.profile()))
        .await;
    first
        .expect_granted(&cx.attempt(&key, &first.profile()))
        .await;
    in_nested_scope
        .expect_granted(&cx.attempt(&key, &in_nested_scope.profile()))
        .await;
    in_nested_scope
        .expect_granted(&cx.attempt(&key_suffix, &in_nested_scope.profile()))
        .await;
    second
        .expect_busy(&cx.attempt(&key, &second.profile()))
        .await;
}

/// Each key is a separate lock, including the shortest and longest keys and those that an escape, a
/// separator, a pattern or a collation could confuse.
pub async fn every_allowed_key_can_be_locked(cx: &CaseContext) {
    let [a, b] = cx.sidecars().await;
    let mut names = vec![
        "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789._:/@-".to_owned(),
        "x".repeat(Key::MAX_LEN),
        format!("{}y", "x".repeat(Key::MAX_LEN - 1)),
        "a:b/c:d".to_owned(),
        "a/b:c/d".to_owned(),
        "A".to_owned(),
        "a".to_owned(),
        ".hidden".to_owned(),
        "...".to_owned(),
        "1".to_owned(),
        "-".to_owned(),
        "@".to_owned(),
        "_".to_owned(),
    ];
    let confusable = [
        "ann+x@example.com",
        "https://example.com/?a=b",
        "https:/example.com/?a=b",
        "a b",
        "a  b",
        " a",
        "a|b",
        "a}",
        "a}:m",
        "{a}",
        "a%2Fb",
        "a/b",
        "a%252Fb",
        "a%",
        "a*",
        "a_",
        "\u{e9}",
        "e\u{301}",
        "\u{c9}",
        "%C3%A9",
        "\u{df}",
        "ss",
        "\u{1f512}",
        "a\\b",
        "a'b\"",
        "/a/",
    ];
    names.extend(confusable.map(str::to_owned));
    names.extend((1..8).map(|n| vec!["s"; n].join("/")));

    for name in &names {
        let key = Key::try_new(name).expect("a valid key");
        let hold = cx.attempt(&key, &a.profile());
        a.expect_granted(&hold).await;
        b.expect_busy(&cx.attempt(&key, &b.profile())).await;
        let inspection = b.inspect(&key).await;
        assert_eq!(inspection.holders.len(), 1, "{name}");
    }
}
