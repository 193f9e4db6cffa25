//! Tests of policies that move to another server (invariant: One backend for each key).

use super::*;

/// Returns a version of a policy on the Postgres server `server`.
fn version(uid: &str, generation: i64, purpose: &str, server: &str, max_ttl: &str) -> Value {
    let mut policy = postgres_policy(server);
    policy["metadata"]["uid"] = uid.into();
    policy["metadata"]["generation"] = generation.into();
    policy["spec"]["purpose"] = purpose.into();
    policy["spec"]["lease"]["maxTtl"] = max_ttl.into();
    policy
}

impl ControllerHarness {
    /// Stores a version of the policy, and gives the controller a second to handle it.
    async fn apply(&self, policy: Value) {
        self.api.put(POLICY_PATH, policy);
        sleep_secs(1).await;
    }

    /// Stores a pod that has a node, and whose sidecar has not responded.
    fn schedule_pod(&self) {
        let mut pod = pod(&json!({}));
        pod["spec"]["nodeName"] = "node".into();
        self.api.put(POD_PATH, pod);
    }

    fn finish_pod(&self) {
        let finished = json!({"status": {"phase": "Succeeded"}});
        self.api.patch(POD_PATH, &finished);
    }

    /// Checks that the policy is withdrawn for about `seconds`, and then delivered with `server`.
    async fn assert_delivered_after(&self, seconds: u64, server: &str) {
        sleep_secs(seconds - 2).await;
        assert_eq!(self.mounted_document(), "");
        assert_eq!(self.condition_reason("Propagated"), "HeldBack");
        assert_eq!(self.condition_reason("Accepted"), "Valid");

        sleep_secs(4).await;
        assert!(self.mounted_document().contains(&format!("//{server}:")));
    }
}

#[tokio::test(start_paused = true)]
async fn every_move_waits_for_the_leases_whatever_the_purpose() {
    let purposes = ["Efficiency", "Correctness"];
    for (old, new) in purposes
        .into_iter()
        .flat_map(|old| purposes.map(|new| (old, new)))
    {
        for uid in ["edited", "recreated"] {
            with_harness(|harness| async move {
                let scenario = async {
                    harness.apply(version("edited", 1, old, "a", "20s")).await;
                    harness.schedule_pod();
                    sleep_secs(60).await;

                    if uid == "recreated" {
                        harness.api.delete(POLICY_PATH);
                        harness.api.delete(CONFIG_MAP_PATH);
                    }
                    harness.apply(version(uid, 2, new, "b", "5s")).await;
                    sleep_secs(60).await;
                    harness.finish_pod();
                    harness.assert_delivered_after(20, "b").await;
                };
                harness.run_as_leader(scenario).await;
            })
            .await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_lowered_max_ttl_counts_only_after_the_next_move() {
    with_harness(|harness| async move {
        let scenario = async {
            harness
                .apply(version("u-1", 1, "Correctness", "a", "90s"))
                .await;
            harness.schedule_pod();
            harness
                .apply(version("u-1", 2, "Efficiency", "a", "30s"))
                .await;
            harness
                .apply(version("u-2", 1, "Efficiency", "a", "10s"))
                .await;

            harness
                .apply(version("u-2", 2, "Efficiency", "b", "10s"))
                .await;
            harness.finish_pod();
            harness.assert_delivered_after(90, "b").await;

            // The way back is a move like any other.
            harness.schedule_pod();
            harness
                .apply(version("u-2", 3, "Efficiency", "a", "10s"))
                .await;
            harness.finish_pod();
            harness.assert_delivered_after(10, "a").await;
        };
        harness.run_as_leader(scenario).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_starts_the_wait_again() {
    with_harness(|harness| async move {
        let first_leader = async {
            harness
                .apply(version("u-1", 1, "Efficiency", "a", "30s"))
                .await;
            harness
                .apply(version("u-1", 2, "Efficiency", "b", "5s"))
                .await;
            sleep_secs(20).await;
        };
        harness.run_as_leader(first_leader).await;

        harness
            .run_as_leader(harness.assert_delivered_after(30, "b"))
            .await;
    })
    .await;
}

/// An operator that wrote no record for `Efficiency` has left only the mounted ConfigMap.
#[tokio::test(start_paused = true)]
async fn a_policy_without_a_record_is_held_back_too() {
    with_harness(|harness| async move {
        let old = serde_json::from_value(version("u-1", 1, "Efficiency", "a", "30s")).unwrap();
        let map = json!(render::config_map(&old, None));
        harness.api.put(CONFIG_MAP_PATH, map);
        let edited = version("u-1", 2, "Efficiency", "b", "5s");
        harness.api.put(POLICY_PATH, edited);

        harness
            .run_as_leader(harness.assert_delivered_after(30, "b"))
            .await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_record_stays_while_a_new_pod_could_mount_the_deleted_policy() {
    with_harness(|harness| async move {
        let scenario = async {
            harness.apply(postgres_policy("a")).await;
            harness.api.delete(POLICY_PATH);
            sleep_secs(60).await;
            assert!(harness.api.get(LOCATION_RECORD_PATH).is_some());

            harness.api.delete(CONFIG_MAP_PATH);
            sleep_secs(21).await;
            assert_eq!(harness.api.get(LOCATION_RECORD_PATH), None);
        };
        harness.run_as_leader(scenario).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn the_location_id_changes_only_in_a_move() {
    with_harness(|harness| async move {
        let deliver = async |uid, generation, servers| {
            let policy = version(uid, generation, "Correctness", servers, "5s");
            harness.apply(policy).await;
            sleep_secs(7).await;

            let delivered = pawl_crds::parse(&harness.mounted_document()).unwrap();
            assert_eq!(delivered.metadata.generation, Some(generation));
            delivered.metadata.annotations.unwrap()["pawl.dev/location-id"].clone()
        };

        let scenario = async {
            let first = deliver("u-1", 1, "a").await;
            assert_eq!(deliver("u-1", 2, "a:5432,b").await, first);
            assert_eq!(deliver("u-1", 3, "b").await, first);

            let undone = version("u-1", 4, "Correctness", "c", "5s");
            harness.schedule_pod();
            harness.apply(undone).await;
            assert_eq!(deliver("u-1", 5, "b").await, first);
            assert_eq!(deliver("u-2", 1, "b").await, first);

            harness.finish_pod();
            assert_ne!(deliver("u-2", 2, "a").await, first);
        };
        harness.run_as_leader(scenario).await;
    })
    .await;
}

/// Returns a running pod that was not injected, and that mounts `volume`.
fn hand_written_pod(uid: &str, volume: &Value) -> Value {
    json!({
        "metadata": {"uid": uid},
        "spec": {"nodeName": "node", "volumes": [{"emptyDir": {}}, volume]},
        "status": {"phase": "Running"},
    })
}

fn policy_volume() -> Value {
    json!({"configMap": {"name": "pawl-policy-payments"}})
}

#[tokio::test(start_paused = true)]
async fn a_move_waits_until_a_pod_that_was_not_injected_is_replaced() {
    let projected = json!({"projected": {"sources": [{"secret": {}}, policy_volume()]}});
    for volume in [policy_volume(), projected] {
        with_harness(|harness| async move {
            let first_leader = async {
                let other = json!({"configMap": {"name": "pawl-policy-other"}});
                let other_path = "/api/v1/namespaces/shop/pods/other";
                harness.api.put(other_path, hand_written_pod("o", &other));
                harness.api.put(POD_PATH, hand_written_pod("old", &volume));

                for (generation, server) in [(1, "a"), (2, "b")] {
                    let policy = version("u-1", generation, "Correctness", server, "20s");
                    harness.apply(policy).await;
                    sleep_secs(120).await;
                }
                assert_eq!(harness.mounted_document(), "");
            };
            harness.run_as_leader(first_leader).await;

            let second_leader = async {
                sleep_secs(120).await;
                let status = harness.api.get(POLICY_PATH).unwrap()["status"].to_string();
                assert!(status.contains("Restart these pods"), "{status}");
                assert!(status.contains(": app-1."), "{status}");

                // The deletion may have been forced, so the grace period and the kubelet's delay
                // (40 s) come before the ttl.
                harness.api.delete(POD_PATH);
                harness.api.put(POD_PATH, hand_written_pod("new", &volume));
                sleep_secs(59).await;
                assert_eq!(harness.mounted_document(), "");
                sleep_secs(8).await;
                assert!(harness.mounted_document().contains("//b:"));
            };
            harness.run_as_leader(second_leader).await;
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_move_waits_for_a_pod_that_was_not_injected_and_has_just_ended() {
    with_harness(|harness| async move {
        let scenario = async {
            let pod = hand_written_pod("old", &policy_volume());
            harness.api.put(POD_PATH, pod);
            let policy = |generation, server| version("u", generation, "Efficiency", server, "20s");
            harness.apply(policy(1, "a")).await;
            sleep_secs(120).await;

            harness.api.delete(POD_PATH);
            harness.apply(policy(2, "b")).await;
            harness.assert_delivered_after(20, "b").await;
        };
        harness.run_as_leader(scenario).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_record_stays_while_a_pod_that_was_not_injected_may_use_the_deleted_policy() {
    with_harness(|harness| async move {
        let scenario = async {
            harness.apply(postgres_policy("a")).await;
            let pod = hand_written_pod("old", &policy_volume());
            harness.api.put(POD_PATH, pod);
            harness.api.delete(POLICY_PATH);
            harness.api.delete(CONFIG_MAP_PATH);
            sleep_secs(120).await;
            assert!(harness.api.get(LOCATION_RECORD_PATH).is_some());

            harness.finish_pod();
            sleep_secs(21).await;
            assert_eq!(harness.api.get(LOCATION_RECORD_PATH), None);
        };
        harness.run_as_leader(scenario).await;
    })
    .await;
}
