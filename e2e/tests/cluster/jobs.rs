//! Tests the manifests in the documentation of `pawl run`. A single Postgres server stores the
//! locks, is the target of the migration, and records each run.

use std::collections::BTreeSet;

use pawl_e2e::{
    chart::{read, root},
    cluster::images::{POSTGRES, TOOLS},
};
use serde_json::{Value, json};

use super::{
    injection::server,
    kube::{Kube, PATIENCE, is_true},
    secrets::secret,
};

const NAMESPACE: &str = "pages";

/// Defines the shell function `sql`.
const SQL: &str = r#"set -eu
sql() { /usr/lib/postgresql/*/bin/psql postgres://app:secret@db/app -XqtAc "$1"; }"#;

/// The start of every command under test. It records the run, and then blocks until the test
/// inserts its key into the table `gates`.
const RUN: &str = r#"sql "INSERT INTO runs VALUES ('$PAWL_KEY', $PAWL_FENCING_TOKEN, '$HOSTNAME')"
until [ "$(sql "SELECT count(*) FROM gates WHERE key = '$PAWL_KEY'")" = 1 ]; do sql 'SELECT pg_sleep(0.3)' >/dev/null; done"#;

/// The examples of the three pages run concurrently, because most of the time goes into starting
/// pods.
pub(super) fn the_pages_migrate_once_run_a_cron_job_once_and_elect_one_leader(kube: &Kube) {
    start_database(kube);

    // The migrator ignores SIGTERM, so the kubelet kills it. A second `CREATE INDEX` would fail.
    let index = "sql 'CREATE INDEX CONCURRENTLY by_id ON orders (id)'";
    apply(kube, "migration", &format!("trap '' TERM\n{RUN}\n{index}"));
    apply(kube, "cron", RUN);
    apply(kube, "leader", RUN);
    let job = start_job_with_two_pods(kube);

    kill_the_runner(kube, "migrate/v42", "app=shop", 4);
    kill_the_runner(kube, "leader", "app=worker", 1);

    let key = format!("cron/{job}");
    let pods = format!("batch.kubernetes.io/job-name={job}");
    await_run(kube, &key, 1, &pods, 1);

    // Let the cron job and the migration finish.
    sql(kube, &format!("INSERT INTO gates VALUES ('{key}')"));
    // The other four pods keep waiting while the index is built.
    sql(kube, "INSERT INTO gates VALUES ('migrate/v42')");
    kube.until("the job is complete", PATIENCE, || {
        is_true(&kube.get(&["job", "-n", NAMESPACE, job]), "Complete").then_some(())
    });
    kube.until("five pods are ready", PATIENCE, || {
        let shop = kube.get(&["deployment", "-n", NAMESPACE, "shop"]);
        (shop["status"]["readyReplicas"] == 5).then_some(())
    });

    let counts = [&key, "migrate/v42", "leader"].map(|key| runners(kube, key).len());
    assert_eq!(counts, [1, 2, 2], "runs of cron job, migration and leader");
    assert_eq!(pods_that_logged(kube, &pods, "already done").len(), 1);
    assert_eq!(pods_that_logged(kube, "app=shop", "already done").len(), 4);
    let valid = "SELECT indisvalid FROM pg_index WHERE indexrelid = 'by_id'::regclass";
    assert_eq!(sql(kube, valid).trim(), "t");

    kube.run(&["delete", "namespace", NAMESPACE, "--wait=false"]);
}

fn start_database(kube: &Kube) {
    kube.namespace(NAMESPACE);
    let login = [("username", "app"), ("password", "secret")];
    kube.apply(NAMESPACE, &secret("db", &login));

    let container = json!({
        "env": [{"name": "POSTGRES_USER", "value": "app"}, {"name": "POSTGRES_PASSWORD", "value": "secret"}],
        "volumeMounts": [{"name": "data", "mountPath": "/var/lib/postgresql"}],
    });
    let spec = json!({"volumes": [{"name": "data", "emptyDir": {}}]});
    kube.apply(NAMESPACE, &server("db", POSTGRES, 5432, &container, &spec));

    let tables = "CREATE TABLE runs (key text, token bigint, pod text); CREATE TABLE gates (key text); \
                  CREATE TABLE orders AS SELECT generate_series(1, 1000) AS id";
    kube.until("the database responds", PATIENCE, || {
        try_sql(kube, tables).ok()
    });
}

fn try_sql(kube: &Kube, statement: &str) -> Result<String, String> {
    let script = format!("{SQL}\nsql \"{statement}\"");
    let words = ["exec", "-n", NAMESPACE, "db", "--", "bash", "-c", &script];
    kube.ask(&words, "")
}

fn sql(kube: &Kube, statement: &str) -> String {
    try_sql(kube, statement).unwrap_or_else(|error| panic!("{statement}: {error}"))
}

/// Applies the objects in the first YAML block of a documentation page, with `script` in place of
/// the reader's program.
fn apply(kube: &Kube, page: &str, script: &str) {
    let text = read(&root().join(format!("docs/{page}.md")));
    let (_, block) = text.split_once("```yaml\n").unwrap();
    for document in block.split("```").next().unwrap().split("\n---\n") {
        let mut object: Value = serde_yaml::from_str(document).unwrap();
        for place in ["/spec/template", "/spec/jobTemplate/spec/template"] {
            if let Some(template) = object.pointer_mut(place) {
                adapt(&mut template["spec"], script);
            }
        }
        kube.apply(NAMESPACE, &object.to_string());
    }
}

/// Adapts a pod spec to the test: it gets the test images, a read-only root file system, and a
/// different user than the sidecar. Containers that use `pawl run` run `script`, and the others
/// sleep.
fn adapt(pod: &mut Value, script: &str) {
    pod["terminationGracePeriodSeconds"] = 1.into();
    for list in ["initContainers", "containers"] {
        let containers = pod.get_mut(list).and_then(Value::as_array_mut);
        for container in containers.into_iter().flatten() {
            container["securityContext"] = json!({
                "runAsNonRoot": true, "runAsUser": 1000, "readOnlyRootFilesystem": true, "allowPrivilegeEscalation": false,
                "capabilities": {"drop": ["ALL"]}, "seccompProfile": {"type": "RuntimeDefault"},
            });
            if let Some(words) = container["command"].as_array_mut() {
                words.truncate(words.iter().position(|word| word == "--").unwrap() + 1);
                words.extend(["bash", "-c", &format!("{SQL}\n{script}")].map(Value::from));
                container["image"] = POSTGRES.into();
            } else {
                container["command"] = json!(["sleep", "infinity"]);
                container["image"] = TOOLS.into();
            }
        }
    }
}

/// Creates a Job with two pods from the `CronJob`, named as the controller would name it. Returns
/// the name.
fn start_job_with_two_pods(kube: &Kube) -> &'static str {
    let name = "report-29000000";
    let create =
        format!("create job {name} -n {NAMESPACE} --from=cronjob/report --dry-run=client -o json");
    let job = kube.run(&create.split(' ').collect::<Vec<_>>());
    let mut job: Value = serde_json::from_str(&job).unwrap();

    job["spec"]["parallelism"] = 2.into();
    job["spec"]["completions"] = 2.into();
    kube.apply(NAMESPACE, &job.to_string());
    name
}

/// Deletes the pod that runs the command while `waiters` other pods wait, and waits until another
/// pod runs it.
fn kill_the_runner(kube: &Kube, key: &str, pods: &str, waiters: usize) {
    let first = await_run(kube, key, 1, pods, waiters);
    kube.run(&["delete", "pod", "-n", NAMESPACE, &first]);
    let second = await_run(kube, key, 2, pods, waiters);
    assert_ne!(first, second);
}

/// Waits until a key has had `run_count` runs and `waiters` other pods are waiting. Returns the pod
/// of the last run.
fn await_run(kube: &Kube, key: &str, number: usize, pods: &str, waiters: usize) -> String {
    let runner = kube.until(&format!("run {number} of {key} begins"), PATIENCE, || {
        runners(kube, key).into_iter().nth(number - 1)
    });
    kube.until(&format!("{waiters} of {pods} wait"), PATIENCE, || {
        let mut waiting = pods_that_logged(kube, pods, "waiting at");
        waiting.remove(&runner);
        (waiting.len() == waiters).then_some(())
    });

    assert_eq!(runners(kube, key).len(), number, "runs of {key}");
    runner
}

/// Returns the pods that have run the command for a key, in the order of their fencing tokens.
fn runners(kube: &Kube, key: &str) -> Vec<String> {
    let query = format!("SELECT pod FROM runs WHERE key = '{key}' ORDER BY token");
    sql(kube, &query).lines().map(str::to_owned).collect()
}

/// Returns the selected pods in which `pawl` has logged a line that contains `text`.
fn pods_that_logged(kube: &Kube, pods: &str, text: &str) -> BTreeSet<String> {
    let container = if pods == "app=shop" {
        "--container=migrate"
    } else {
        "--all-containers"
    };
    let command = format!("logs -n {NAMESPACE} -l {pods} {container} --prefix --tail=-1");
    // The command fails as long as one of the containers has not started.
    let logs = kube
        .ask(&command.split(' ').collect::<Vec<_>>(), "")
        .unwrap_or_default();

    // Each line starts with `[pod/NAME/CONTAINER]`.
    logs.lines()
        .filter_map(|line| line.split_once(" pawl: "))
        .filter(|(_, line)| line.contains(text))
        .filter_map(|(prefix, _)| prefix.split('/').nth(1))
        .map(str::to_owned)
        .collect()
}
