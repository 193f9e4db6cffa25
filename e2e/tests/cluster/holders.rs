//! Tests of pods that hold a lock and then die, hang, are evicted, or lose their policy.

use std::time::Duration;

use pawl_e2e::stalls::StallMeter;
use serde_json::{Value, json};

use super::{
    injection::{pod_manifest, pod_with_script, policy_manifest, policy_with_purpose},
    kube::{KubeCluster, TIMEOUT_SECS, has_condition},
    locks::{acquire, hold_with_stream, send_signal, wait_for_grant},
};

/// Allows the pods of a namespace to store locks in the API server.
pub(super) fn allow_lease_access(kube: &KubeCluster, namespace: &str) {
    kube.run(&[
        "create",
        "rolebinding",
        "locks",
        "-n",
        namespace,
        "--clusterrole=pawl-kubernetes-locks",
        &format!("--serviceaccount={namespace}:default"),
    ]);
}

/// Starts the pods `one` and `two` with the given policy, and waits until they are ready.
fn start_two_pods(kube: &KubeCluster, namespace: &str, policy: &str) {
    kube.wait_for_policy(namespace, policy);
    for name in ["one", "two"] {
        kube.apply(namespace, &pod_manifest(name, policy, ""));
    }
    for name in ["one", "two"] {
        kube.wait_for_pod(namespace, name);
    }
}

/// Reads a followed log until its container exits. Returns each line with its Unix time in seconds.
fn read_log_to_end(mut log: std::process::Child) -> Vec<(f64, String)> {
    let mut text = String::new();
    std::io::Read::read_to_string(log.stdout.as_mut().unwrap(), &mut text).unwrap();
    log.wait().unwrap();

    let lines = text.lines().filter_map(|line| {
        let (time, message) = line.split_once(' ')?;
        let time: k8s_openapi::jiff::Timestamp = time.parse().ok()?;
        Some((time.as_duration().as_secs_f64(), message.to_owned()))
    });
    lines.collect()
}

pub(super) fn an_evicted_holder_hands_over(kube: &KubeCluster) {
    check_handover(kube, "evict", |kube, namespace| {
        let eviction = json!({
            "apiVersion": "policy/v1", "kind": "Eviction",
            "metadata": {"name": "one", "namespace": namespace},
        });
        let path = format!("/api/v1/namespaces/{namespace}/pods/one/eviction");
        kube.try_run(
            &["create", "--raw", &path, "-f", "-"],
            &eviction.to_string(),
        )
        .unwrap();
    });
}

pub(super) fn a_deleted_holder_hands_over(kube: &KubeCluster) {
    check_handover(kube, "delete", |kube, namespace| {
        kube.run(&["delete", "pod", "-n", namespace, "one", "--wait=false"]);
    });
}

/// Checks that a lock is handed over when `terminate` terminates its holder's pod.
///
/// The locks are Kubernetes Leases with a ttl of a minute, so a quick grant to the successor proves
/// that the lock was released.
fn check_handover(kube: &KubeCluster, namespace: &str, terminate: impl Fn(&KubeCluster, &str)) {
    kube.create_namespace(namespace);
    allow_lease_access(kube, namespace);
    kube.apply(
        namespace,
        &policy_manifest("leases", "{kubernetes: {}}", "lease: {ttl: 1m, maxTtl: 2m}"),
    );
    start_two_pods(kube, namespace, "leases");

    assert_handover(kube, namespace, terminate);
    kube.run(&["delete", "namespace", namespace, "--wait=false"]);
}

/// Holds a lock with a stream in pod `one`, queues pod `two` for it, and calls `terminate`. Checks
/// that pod `two` has the lock a second after the sidecar of pod `one` starts draining. A plain
/// lease keeps that sidecar running for 3 s, and its key stays held.
pub(super) fn assert_handover(
    kube: &KubeCluster,
    namespace: &str,
    terminate: impl Fn(&KubeCluster, &str),
) {
    wait_for_grant(kube, namespace, "one", "-/plain", &json!({}));
    hold_with_stream(kube, namespace, "one", "-/the-key", &json!({}));
    let (_, first_token) = wait_for_logged_grant(kube, namespace, "one", "-/the-key");
    let other = acquire(kube, namespace, "two", "-/the-key", &json!({}));
    assert_eq!(other["status"], 423, "{other}");

    let log = kube.follow_log(namespace, "one", "pawl-sidecar");
    queue_waiter(kube, namespace, "-/the-key");
    let stalls = StallMeter::start();
    terminate(kube, namespace);

    let (granted_at, second_token) = wait_for_logged_grant(kube, namespace, "two", "-/the-key");
    assert!(
        second_token > first_token,
        "{second_token} after {first_token}"
    );

    let lines = read_log_to_end(log);
    let (sigterm_at, _) = lines
        .iter()
        .find(|(_, line)| line.contains("draining"))
        .unwrap_or_else(|| panic!("the sidecar never drained: {lines:?}"));
    let (exited_at, last_line) = lines.last().unwrap();
    println!(
        "{:.3} s after SIGTERM the successor had the lock, and after {:.3} s the sidecar was gone: {last_line}",
        granted_at - sigterm_at,
        exited_at - sigterm_at,
    );

    let stalled = stalls.total().as_secs_f64();
    assert!(granted_at - sigterm_at < 1.0 + stalled, "{lines:?}");
    assert!(exited_at - sigterm_at < 4.0 + stalled, "{lines:?}");

    let plain = acquire(kube, namespace, "two", "-/plain", &json!({}));
    assert_eq!(plain["status"], 423, "{plain}");
}

/// Starts a streaming acquire in the background of pod `two`, and waits until it is queued.
fn queue_waiter(kube: &KubeCluster, namespace: &str, lock: &str) {
    let script = format!(
        r#"exec 3> >(exec >/proc/1/fd/1 2>&1; while read -r line; do echo "$EPOCHREALTIME {lock} $line"; done)
curl -sS -N -X POST -H 'Accept: text/event-stream' -H 'Content-Type: application/json' -d '{{"wait": "1m"}}' $PAWL_URL/v1/locks/{lock} >&3 2>&1 </dev/null &"#
    );
    kube.exec(namespace, "two", &script).unwrap();

    kube.wait_until("the acquire is queued", TIMEOUT_SECS, || {
        let log = kube.log(namespace, "two");
        log.contains(&format!("{lock} event: queued")).then_some(())
    });
}

/// Waits until a pod has logged the grant of a streaming acquire. Returns the Unix time of the
/// grant in seconds, and the fencing token.
fn wait_for_logged_grant(kube: &KubeCluster, namespace: &str, pod: &str, lock: &str) -> (f64, u64) {
    kube.wait_until(&format!("{pod} has the lock"), 60, || {
        let log = kube.log(namespace, pod);
        let mut lines = log.lines().filter_map(|line| {
            let (time, data) = line.split_once(&format!(" {lock} data: "))?;
            let data: Value = serde_json::from_str(data).unwrap();
            Some((time.parse().unwrap(), data["fencingToken"].as_u64()?))
        });
        lines.next()
    })
}

/// A sidecar that receives SIGTERM cannot assume that its application has exited.
///
/// Two applications ignore SIGTERM. One is in a pod that is deleted with a grace period of one
/// second. The other keeps running after only its sidecar was terminated. No other pod gets their
/// locks before the last expiry that their sidecars reported (invariant: Reported expiries are
/// binding).
pub(super) fn an_application_that_ignores_sigterm_keeps_its_key(kube: &KubeCluster) {
    let namespace = "deaf";
    kube.create_namespace(namespace);
    allow_lease_access(kube, namespace);
    for (purpose, name) in [("Correctness", "data"), ("Efficiency", "work")] {
        let limits = "lease: {ttl: 10s, maxTtl: 10s}";
        let policy = policy_with_purpose(purpose, name, "{kubernetes: {}}", limits);
        kube.apply(namespace, &policy);
    }

    kube.apply(namespace, &pod_manifest("two", "'data,work'", ""));
    kube.wait_for_pod(namespace, "two");

    let pods = ["deleted", "signalled"];
    let [deleted_pod, signalled_pod] = pods;
    for name in pods {
        kube.apply(namespace, &sigterm_ignoring_pod(name));
    }
    let logs = pods.map(|name| {
        kube.wait_until("the pod holds both locks", TIMEOUT_SECS, || {
            let pod = kube.get(&["pod", "-n", namespace, name]);
            let log = has_condition(&pod, "Ready").then(|| kube.log(namespace, name))?;
            let is_held = |policy| log.lines().any(|line| line.starts_with(policy));
            (is_held("data") && is_held("work")).then_some(())
        });
        kube.follow_log(namespace, name, "app")
    });

    // The keys that must stay held, as an index into `pods` and a policy.
    let held = [(0, "data"), (0, "work"), (1, "data"), (1, "work")];
    let lock = |(pod, policy): (usize, &str)| format!("{policy}/{}", pods[pod]);
    for key in held {
        queue_waiter(kube, namespace, &lock(key));
    }

    let delete = |name| {
        let flags = ["--grace-period=1", "--wait=false"];
        kube.run(&[&["delete", "pod", "-n", namespace, name][..], &flags].concat());
    };
    delete(deleted_pod);
    let script = r#"for process in /proc/[0-9]*; do
  if [ "$(<"$process/comm")" = pawl-sidecar ]; then kill -TERM "${process#/proc/}"; fi
done"#;
    kube.exec(namespace, signalled_pod, script).unwrap();
    let grant_times = held.map(|key| {
        let (granted_at, _) = wait_for_logged_grant(kube, namespace, "two", &lock(key));
        granted_at
    });
    delete(signalled_pod);

    let logs = logs.map(read_log_to_end);
    for (key, granted_at) in held.into_iter().zip(grant_times) {
        let (pod, policy) = key;
        let expiry = latest_expiry(&logs[pod], policy);
        let margin = granted_at - expiry;
        println!(
            "{}: free {margin:.1} s after the last expiry that its owner received",
            lock(key)
        );
        assert!(
            margin >= 0.0,
            "{}: {granted_at} is before {expiry}",
            lock(key)
        );
    }

    kube.run(&["delete", "namespace", namespace, "--wait=false"]);
}

/// Returns the manifest of a pod whose application ignores SIGTERM. The application holds one key
/// of each policy without a stream, and polls its leases. For each response it prints the policy,
/// the Unix time before the request in seconds, and the remaining milliseconds.
fn sigterm_ignoring_pod(name: &str) -> String {
    let script = r#"trap '' TERM
for policy in data work; do
  until grant=$(curl -sSf -X POST "$PAWL_URL/v1/locks/$policy/$HOSTNAME"); do sleep 0.2; done
  [[ $grant =~ \"leaseId\":\"([^\"]*)\" ]] && leases+=" $policy:${BASH_REMATCH[1]}"
done
while :; do
  for lease in $leases; do
    now=$EPOCHREALTIME
    answer=$(curl -sS "$PAWL_URL/v1/leases/${lease#*:}")
    [[ $answer =~ \"expiresInMs\":([0-9]+) ]] && echo "${lease%:*} $now ${BASH_REMATCH[1]}"
  done
  sleep 0.2
done"#;
    let pod = pod_with_script(name, "'data,work'", "", script);

    let mut pod: Value = serde_saphyr::from_str(&pod).unwrap();
    // The application can signal the sidecar only if they share a user and a process namespace.
    pod["spec"]["shareProcessNamespace"] = true.into();
    pod["spec"]["securityContext"]["runAsUser"] = 65_532.into();
    pod.to_string()
}

/// Returns the latest expiry of a policy's key that the application of a [`sigterm_ignoring_pod`]
/// has logged, as Unix time in seconds.
fn latest_expiry(log: &[(f64, String)], policy: &str) -> f64 {
    let expiries = log.iter().filter_map(|(_, line)| {
        let (sent_at, remaining_ms) = line.strip_prefix(policy)?.trim().split_once(' ')?;
        Some(sent_at.parse::<f64>().ok()? + remaining_ms.parse::<f64>().ok()? / 1_000.0)
    });
    expiries
        .reduce(f64::max)
        .expect("the sidecar has responded")
}

/// The application is killed or hangs while its sidecar keeps running. The next pod gets the lock
/// within the ttl after a kill, and within `maxHold` plus the ttl after a hang.
pub(super) fn a_holder_that_dies_or_hangs_loses_its_lock(kube: &KubeCluster) {
    let namespace = "dies";
    kube.create_namespace(namespace);
    allow_lease_access(kube, namespace);
    let limits = "lease: {ttl: 10s, maxTtl: 20s, maxHold: 15s}";
    kube.apply(
        namespace,
        &policy_manifest("leases", "{kubernetes: {}}", limits),
    );
    start_two_pods(kube, namespace, "leases");

    let long_wait = json!({"wait": "45s"});
    let mut last_token = 0;
    for (signal, limit_secs) in [("KILL", 10), ("STOP", 15 + 10)] {
        let holder_pid = hold_with_stream(
            kube,
            namespace,
            "one",
            "-/key",
            &json!({"renew": "auto", "wait": "30s"}),
        );
        let refused = acquire(kube, namespace, "two", "-/key", &json!({}));
        assert_eq!(refused["status"], 423, "{refused}");

        let start = kube.now();
        send_signal(kube, namespace, "one", signal, holder_pid);
        let grant = acquire(kube, namespace, "two", "-/key", &long_wait);
        let elapsed = kube.now().saturating_since(start);

        let token = grant["fencingToken"].as_u64();
        let token = token.unwrap_or_else(|| panic!("after SIG{signal}: {grant}"));
        println!(
            "after SIG{signal} of the holder the next pod had the lock in {:.1} s",
            elapsed.as_secs_f64()
        );
        assert!(
            elapsed < Duration::from_secs(limit_secs),
            "after SIG{signal}: {elapsed:?}"
        );
        assert!(token > last_token, "{token} after {last_token}");
        last_token = token;

        let lease = grant["leaseId"].as_str().unwrap();
        let release = format!("curl -sS -X DELETE $PAWL_URL/v1/leases/{lease}");
        kube.exec(namespace, "two", &release).unwrap();
        if signal == "STOP" {
            send_signal(kube, namespace, "one", "CONT", holder_pid);
            kube.wait_until("the holder sees its loss", TIMEOUT_SECS, || {
                let log = kube.log(namespace, "one");
                log.contains("-/key event: lost").then_some(())
            });
        }

        // Recreate the pod, so that the next round does not find this round's `granted` line in the
        // log.
        kube.run(&["delete", "pod", "-n", namespace, "one", "--grace-period=1"]);
        kube.apply(namespace, &pod_manifest("one", "leases", ""));
        kube.wait_for_pod(namespace, "one");
    }

    kube.run(&["delete", "namespace", namespace, "--wait=false"]);
}

/// The application crashes without releasing its lock, and is restarted in the same pod.
pub(super) fn a_crashed_application_reacquires_its_key_after_a_ttl(kube: &KubeCluster) {
    let namespace = "crashes";
    kube.create_namespace(namespace);
    kube.apply(
        namespace,
        &policy_manifest("jobs", "{memory: {}}", "lease: {ttl: 5s}"),
    );
    let mut app: Value = serde_saphyr::from_str(&pod_manifest("app", "jobs", "")).unwrap();
    app["spec"]["restartPolicy"] = "Always".into();
    kube.apply(namespace, &app.to_string());
    kube.wait_for_pod(namespace, "app");

    wait_for_grant(kube, namespace, "app", "-/job", &json!({}));
    // Show that the lease outlasts its ttl while the application runs. The extra second covers the
    // resolution of the kubelet's timestamps.
    std::thread::sleep(Duration::from_secs(6));
    let refused = acquire(kube, namespace, "app", "-/job", &json!({}));
    assert_eq!(refused["status"], 423, "{refused}");

    let start = kube.now();
    // The shell that sends the signal may be killed with its container.
    drop(kube.exec(namespace, "app", "kill -TERM 1"));
    kube.wait_until("the application restarts", TIMEOUT_SECS, || {
        let pod = kube.get(&["pod", "-n", namespace, "app"]);
        let status = &pod["status"]["containerStatuses"][0];
        (status["restartCount"] == 1 && has_condition(&pod, "Ready")).then_some(())
    });

    let grant = acquire(kube, namespace, "app", "-/job", &json!({"wait": "50s"}));
    assert!(grant["fencingToken"].is_u64(), "{grant}");
    let elapsed = kube.now().saturating_since(start);
    println!(
        "{:.1} s after the crash the application had its key again",
        elapsed.as_secs_f64()
    );
    assert!(elapsed < Duration::from_secs(5 + 10), "{elapsed:?}");

    kube.run(&["delete", "namespace", namespace, "--wait=false"]);
}

/// A pod has two policies, one of which is edited and then deleted while its locks are held.
/// Existing leases keep the settings that they were granted with.
pub(super) fn existing_leases_survive_policy_changes(kube: &KubeCluster) {
    let namespace = "terms";
    kube.create_namespace(namespace);
    let first_policy =
        |ttl: &str| policy_manifest("first", "{memory: {}}", &format!("lease: {{ttl: {ttl}}}"));
    kube.apply(namespace, &first_policy("10s"));
    kube.apply(namespace, &policy_manifest("second", "{memory: {}}", ""));
    // A pod that starts before a policy is rendered does not have that policy at first.
    for policy in ["first", "second"] {
        kube.wait_for_policy(namespace, policy);
    }
    kube.apply(namespace, &pod_manifest("app", "'first,second'", ""));
    kube.wait_for_pod(namespace, "app");

    // With two policies, a request must name one.
    let ambiguous = acquire(kube, namespace, "app", "-/key", &json!({}));
    assert!(
        ambiguous["status"].as_u64() >= Some(400) && ambiguous.to_string().contains("second"),
        "{ambiguous}"
    );

    // An edit applies only to new leases.
    let manual = json!({"renew": "manual"});
    let old = acquire(kube, namespace, "app", "first/edited", &manual);
    wait_for_grant(kube, namespace, "app", "second/key", &json!({}));
    kube.apply(namespace, &first_policy("30s"));
    kube.wait_until("the change is live", TIMEOUT_SECS, || {
        let new = acquire(kube, namespace, "app", "first/new", &manual);
        let lease = new["leaseId"].as_str().unwrap_or("none");
        let release = format!("curl -sS -X DELETE $PAWL_URL/v1/leases/{lease}");
        kube.exec(namespace, "app", &release).unwrap();
        (new["ttlMs"] == 30_000).then_some(())
    });

    let get_lease = |kube: &KubeCluster, grant: &Value| {
        let id = grant["leaseId"].as_str().unwrap();
        super::locks::run_json(
            kube,
            namespace,
            "app",
            &format!("curl -sS $PAWL_URL/v1/leases/{id}"),
        )
    };
    let current = get_lease(kube, &old);
    assert!(
        current["ttlMs"] == 10_000 || current["reason"] == "not_renewed",
        "the lease no longer has the ttl that it was granted with: {current}"
    );

    // Deleting the policy refuses new locks, but does not end existing leases.
    let held = acquire(
        kube,
        namespace,
        "app",
        "first/deleted",
        &json!({"ttl": "30s", "renew": "manual"}),
    );
    assert_eq!(held["ttlMs"], 30_000, "{held}");
    kube.run(&["delete", "lockpolicy", "-n", namespace, "first"]);

    let lease = held["leaseId"].as_str().unwrap();
    let renew = format!(
        "curl -fsS -H 'Content-Type: application/json' -d '{{}}' $PAWL_URL/v1/leases/{lease}/renew"
    );
    kube.wait_until("the sidecar has removed the policy", TIMEOUT_SECS, || {
        let response = acquire(kube, namespace, "app", "first/other", &json!({}));
        // In a new cluster, the garbage collector can take longer than the ttl.
        kube.exec(namespace, "app", &renew).unwrap();
        (response["code"] == "unknown_policy").then_some(())
    });
    let current = get_lease(kube, &held);
    assert_eq!(
        current["state"], "held",
        "the lease outlives its policy: {current}"
    );
    wait_for_grant(kube, namespace, "app", "second/other", &json!({}));

    kube.run(&["delete", "namespace", namespace, "--wait=false"]);
}
