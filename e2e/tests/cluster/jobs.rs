//! Tests the manifests in the documentation of `pawl run`. A single Postgres server stores the
//! locks, is the target of the migration, and records each run.

use std::collections::BTreeSet;

use pawl_e2e::cluster::images::{POSTGRES, TOOLS};
use serde_json::{Value, json};

use super::{
    documents,
    injection::server_manifest,
    kube::{KubeCluster, TIMEOUT_SECS, has_condition},
    secrets::secret_manifest,
};

const NAMESPACE: &str = "pages";

/// Defines the shell function `sql`.
const SQL_FUNCTION: &str = r#"set -eu
sql() { /usr/lib/postgresql/*/bin/psql postgres://app:secret@db/app -XqtAc "$1"; }"#;

/// The start of every command under test. It records the run, and then blocks until the test
/// inserts its key into the table `gates`.
const RECORD_RUN: &str = r#"sql "INSERT INTO runs VALUES ('$PAWL_KEY', $PAWL_FENCING_TOKEN, '$HOSTNAME')"
until [ "$(sql "SELECT count(*) FROM gates WHERE key = '$PAWL_KEY'")" = 1 ]; do sql 'SELECT pg_sleep(0.3)' >/dev/null; done"#;

/// The examples of the three pages run concurrently, because most of the time goes into starting
/// pods.
pub(super) fn documented_migration_cron_job_and_leader_election_work(kube: &KubeCluster) {
    start_database(kube);

    // The migrator ignores SIGTERM, so the kubelet kills it. Like a real tool, it reads its own
    // record to see whether there is anything to do. A second `CREATE INDEX` would fail.
    let migrator = format!(
        r#"trap '' TERM
[ "$(sql 'SELECT count(*) FROM versions')" = 0 ] || exit 0
{RECORD_RUN}
sql 'CREATE INDEX CONCURRENTLY by_id ON orders (id)'
sql 'INSERT INTO versions VALUES (42)'"#
    );
    apply_page(kube, "migration", &migrator);
    apply_page(kube, "cron", RECORD_RUN);
    apply_page(kube, "leader", RECORD_RUN);
    let job = start_job_with_two_pods(kube);

    // The documented Deployments have five and two replicas. In each, one pod runs the command
    // while the others wait.
    let migration_waiters = 4;
    let leader_waiters = 1;
    kill_runner(kube, "migrate", "app=shop", migration_waiters);
    kill_runner(kube, "leader", "app=worker", leader_waiters);

    let key = "report";
    let job_selector = format!("batch.kubernetes.io/job-name={job}");
    let run_count = 1;
    let job_waiters = 1;
    wait_for_run(kube, key, run_count, &job_selector, job_waiters);
    assert_busy_job_is_not_retried(kube);

    // Let the cron job and the migration finish.
    sql(kube, &format!("INSERT INTO gates VALUES ('{key}')"));
    // The other four pods keep waiting while the index is built.
    sql(kube, "INSERT INTO gates VALUES ('migrate')");
    kube.wait_until("the job is complete", TIMEOUT_SECS, || {
        has_condition(&kube.get(&["job", "-n", NAMESPACE, job]), "Complete").then_some(())
    });
    kube.wait_until("five pods are ready", TIMEOUT_SECS, || {
        let shop = kube.get(&["deployment", "-n", NAMESPACE, "shop"]);
        (shop["status"]["readyReplicas"] == 5).then_some(())
    });

    let counts = [key, "migrate", "leader"].map(|key| runners(kube, key).len());
    assert_eq!(counts, [1, 2, 2], "runs of cron job, migration and leader");
    assert_eq!(
        pods_that_logged(kube, &job_selector, "already done").len(),
        1
    );
    let valid = "SELECT indisvalid FROM pg_index WHERE indexrelid = 'by_id'::regclass";
    assert_eq!(sql(kube, valid).trim(), "t");

    kube.run(&["delete", "namespace", NAMESPACE, "--wait=false"]);
}

/// Starts Postgres as the pod and Service `db`, with its login in the Secret `db`. Other processes
/// in the pod can send signals to the server.
pub(super) fn start_postgres(kube: &KubeCluster, namespace: &str) {
    kube.create_namespace(namespace);
    let login = [("username", "app"), ("password", "secret")];
    kube.apply(namespace, &secret_manifest("db", &login));

    let container = json!({
        "env": [{"name": "POSTGRES_USER", "value": "app"}, {"name": "POSTGRES_PASSWORD", "value": "secret"}],
        "volumeMounts": [{"name": "data", "mountPath": "/var/lib/postgresql"}],
    });
    let spec =
        json!({"shareProcessNamespace": true, "volumes": [{"name": "data", "emptyDir": {}}]});
    kube.apply(
        namespace,
        &server_manifest("db", POSTGRES, 5432, &container, &spec),
    );
}

fn start_database(kube: &KubeCluster) {
    start_postgres(kube, NAMESPACE);

    let tables = "CREATE TABLE runs (key text, token bigint, pod text); CREATE TABLE gates (key text); \
                  CREATE TABLE versions (version int); \
                  CREATE TABLE orders AS SELECT generate_series(1, 1000) AS id";
    kube.wait_until("the database responds", TIMEOUT_SECS, || {
        try_sql(kube, tables).ok()
    });
}

fn try_sql(kube: &KubeCluster, statement: &str) -> Result<String, String> {
    let script = format!("{SQL_FUNCTION}\nsql \"{statement}\"");
    let args = ["exec", "-n", NAMESPACE, "db", "--", "bash", "-c", &script];
    kube.try_run(&args, "")
}

fn sql(kube: &KubeCluster, statement: &str) -> String {
    try_sql(kube, statement).unwrap_or_else(|error| panic!("{statement}: {error}"))
}

/// Applies the objects in the last here-document of a documentation page, with `script` in place of
/// the example's program.
fn apply_page(kube: &KubeCluster, page: &str, script: &str) {
    let mut objects = documents::last_manifest(&format!("docs/{page}.md"));
    // All pages share the migration's policy.
    objects.retain(|object| page == "migration" || object["kind"] != "LockPolicy");

    for mut object in objects {
        for pointer in ["/spec/template", "/spec/jobTemplate/spec/template"] {
            if let Some(template) = object.pointer_mut(pointer) {
                adapt_pod_spec(&mut template["spec"], script);
            }
        }
        kube.apply(NAMESPACE, &object.to_string());
    }
}

/// Adapts a pod spec to the test: it gets the test images, a read-only root file system, and a
/// different user than the sidecar. Containers that use `pawl run` run `script`, and the others
/// sleep.
fn adapt_pod_spec(pod: &mut Value, script: &str) {
    pod["terminationGracePeriodSeconds"] = 1.into();
    for list in ["initContainers", "containers"] {
        let containers = pod.get_mut(list).and_then(Value::as_array_mut);
        for container in containers.into_iter().flatten() {
            container["securityContext"] = json!({
                "runAsNonRoot": true, "runAsUser": 1000, "readOnlyRootFilesystem": true, "allowPrivilegeEscalation": false,
                "capabilities": {"drop": ["ALL"]}, "seccompProfile": {"type": "RuntimeDefault"},
            });
            if container["command"][0] == "pawl" {
                let args = container["command"].as_array_mut().unwrap();
                args.truncate(args.iter().position(|arg| arg == "--").unwrap() + 1);
                args.extend(["bash", "-c", &format!("{SQL_FUNCTION}\n{script}")].map(Value::from));
                container["image"] = POSTGRES.into();
            } else {
                container["command"] = json!(["sleep", "infinity"]);
                container["image"] = TOOLS.into();
            }
        }
    }
}

/// Returns the manifest of a Job from the `CronJob`.
fn job_manifest(kube: &KubeCluster, name: &str) -> Value {
    let create =
        format!("create job {name} -n {NAMESPACE} --from=cronjob/report --dry-run=client -o json");
    let job = kube.run(&create.split(' ').collect::<Vec<_>>());
    serde_json::from_str(&job).unwrap()
}

/// Creates a Job with two pods from the `CronJob`, named as the controller would name it. Returns
/// the name.
fn start_job_with_two_pods(kube: &KubeCluster) -> &'static str {
    let name = "report-29000000";
    let mut job = job_manifest(kube, name);

    job["spec"]["parallelism"] = 2.into();
    job["spec"]["completions"] = 2.into();
    kube.apply(NAMESPACE, &job.to_string());
    name
}

/// Starts the next Job with a short wait, while an earlier one still holds the key.
fn assert_busy_job_is_not_retried(kube: &KubeCluster) {
    let name = "report-29001440";
    let manifest = job_manifest(kube, name).to_string();
    kube.apply(NAMESPACE, &manifest.replace(r#""-w","1h""#, r#""-w","5s""#));

    let job = kube.wait_until("the job has failed", TIMEOUT_SECS, || {
        let job = kube.get(&["job", "-n", NAMESPACE, name]);
        has_condition(&job, "Failed").then_some(job)
    });
    assert_eq!(job["status"]["failed"], 1, "failed pods");
}

/// Deletes the pod that runs the command while `waiters` other pods wait, and waits until another
/// pod runs it.
fn kill_runner(kube: &KubeCluster, key: &str, selector: &str, waiters: usize) {
    let first = wait_for_run(kube, key, 1, selector, waiters);
    kube.run(&["delete", "pod", "-n", NAMESPACE, &first]);
    let second = wait_for_run(kube, key, 2, selector, waiters);
    assert_ne!(first, second);
}

/// Waits until a key has had `run_count` runs and `waiters` other pods are waiting. Returns the pod
/// of the last run.
fn wait_for_run(
    kube: &KubeCluster,
    key: &str,
    run_count: usize,
    selector: &str,
    waiters: usize,
) -> String {
    let runner = kube.wait_until(
        &format!("run {run_count} of {key} begins"),
        TIMEOUT_SECS,
        || runners(kube, key).into_iter().nth(run_count - 1),
    );
    kube.wait_until(
        &format!("{waiters} of {selector} wait"),
        TIMEOUT_SECS,
        || {
            // A standby reports only once, and may not know its position by then.
            let mut waiting = pods_that_logged(kube, selector, "waiting");
            waiting.remove(&runner);
            (waiting.len() == waiters).then_some(())
        },
    );

    assert_eq!(runners(kube, key).len(), run_count, "runs of {key}");
    runner
}

/// Returns the pods that have run the command for a key, in the order of their fencing tokens.
fn runners(kube: &KubeCluster, key: &str) -> Vec<String> {
    let query = format!("SELECT pod FROM runs WHERE key = '{key}' ORDER BY token");
    sql(kube, &query).lines().map(str::to_owned).collect()
}

/// Returns the selected pods in which `pawl` has logged a line that contains `text`.
fn pods_that_logged(kube: &KubeCluster, selector: &str, text: &str) -> BTreeSet<String> {
    let container = if selector == "app=shop" {
        "--container=migrate"
    } else {
        "--all-containers"
    };
    let command = format!("logs -n {NAMESPACE} -l {selector} {container} --prefix --tail=-1");
    // The command fails as long as one of the containers has not started.
    let logs = kube
        .try_run(&command.split(' ').collect::<Vec<_>>(), "")
        .unwrap_or_default();

    // Each line starts with `[pod/NAME/CONTAINER]`.
    logs.lines()
        .filter_map(|line| line.split_once(" pawl: "))
        .filter(|(_, line)| line.contains(text))
        .filter_map(|(prefix, _)| prefix.split('/').nth(1))
        .map(str::to_owned)
        .collect()
}
