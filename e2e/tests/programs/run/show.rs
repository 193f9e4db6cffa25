//! Tests what `pawl who` and `pawl list` show when two sidecars share a key.

use super::loss::SidecarPair;

#[test]
fn who_counts_the_waiters_of_other_sidecars() {
    let pair = SidecarPair::new();
    let _holder = pair.local.start_holder("k", "");
    let _successor = pair.queue_successor();

    let who = pair.local.pawl("who k").assert_exit(0);

    assert!(who.contains("sidecars in the backend's queue: 1"), "{who}");
}

#[test]
fn only_the_holders_sidecar_shows_the_age_of_a_lease() {
    let pair = SidecarPair::new();
    let _holder = pair.local.start_holder("k", "");

    for (fixture, args, text) in [
        (&pair.local, "who k", "(exclusive) since "),
        (&pair.local, "list", " AGE "),
        (
            &pair.remote,
            "who k",
            "(exclusive), whose sidecar took the key at ",
        ),
        (&pair.remote, "list --all", " ON HOST FOR "),
    ] {
        fixture.pawl(args).assert_exit_with(0, text);
    }
}
