//! A holder hangs inside a guarded transaction. Breaking its lease moves the key, but the
//! transaction keeps the guard's row locked.

use futures::future::join_all;
use pawl_e2e::{
    harness::wait_for,
    pages::code_block,
    server::postgres::PostgresServer,
    sidecar::{
        POLICY_NAME, SidecarProcess,
        requests::{acquire, call},
    },
};
use serde_json::json;

use super::{Session, is_thief_superuser, run_as_thief, start_server};

const WAITERS: usize = 20;

/// Lets a holder hang, breaks its lease, and asserts that all waiters and only they commit.
async fn break_and_serve_waiters(server: &PostgresServer) {
    let spec = json!({
        "backend": {"memory": {}},
        "lease": {"ttl": "2s"},
        "acquire": {"maxWait": "1m"},
    });
    let sidecar = SidecarProcess::start(&spec).await;
    let increment = |token| {
        format!("BEGIN; SELECT pawl_guard('k', {token}); UPDATE counter SET value = value + 1")
    };

    let hung = Session::open(server).await;
    let (_, token) = acquire(&sidecar, "k", "{}").await;
    hung.run(&increment(token)).await.unwrap();

    let path = format!("/v1/breaks/{POLICY_NAME}/k");
    let body = json!({"fencingToken": token, "reason": "it hangs"}).to_string();
    assert_eq!(call(&sidecar, "POST", &path, &body).await.status, 202);

    let wait_and_write = async |_| {
        let (lease, token) = acquire(&sidecar, "k", r#"{"wait":"25s"}"#).await;
        let transaction = format!("{}; COMMIT", increment(token));
        Session::open(server).await.run(&transaction).await.unwrap();
        call(&sidecar, "DELETE", &lease, "").await;
    };
    join_all((0..WAITERS).map(wait_and_write)).await;

    assert!(hung.client.batch_execute("COMMIT").await.is_err());
    assert_eq!(
        server.sql("SELECT value FROM counter"),
        [WAITERS.to_string()]
    );
}

#[tokio::test]
#[ignore = "waits for the documented timeout of 10 s"]
async fn the_timeout_of_the_installation_guide_unblocks_the_waiters() {
    let server = start_server();
    assert_eq!(
        server.sql("SHOW idle_in_transaction_session_timeout"),
        ["0"]
    );

    let statement = code_block("docs/guard.md", "idle_in_transaction_session_timeout");
    server.sql(&statement.replace("ROLE app", "ROLE postgres"));

    break_and_serve_waiters(&server).await;
}

#[tokio::test]
#[ignore = "waits for a broken lease to expire"]
async fn without_the_timeout_the_runbook_finds_the_hung_transaction() {
    let server = start_server();
    let find_blockers = code_block("docs/troubleshooting.md", "pg_blocking_pids");

    let follow_runbook = async {
        let blocker = wait_for("the next holder to be blocked")
            .until_ok(async || server.sql(&find_blockers).pop().ok_or("no blocker"))
            .await;
        assert!(blocker.contains("idle in transaction"), "{blocker}");
        assert_eq!(server.sql("SELECT value FROM counter"), ["0"]);

        let (pid, _) = blocker.split_once('|').unwrap();
        server.sql(&format!("SELECT pg_terminate_backend({pid})"));
    };
    tokio::join!(break_and_serve_waiters(&server), follow_runbook);
}

/// The built-in functions and operators take any array, so those for `int[]` match better.
#[test]
fn the_runbook_calls_no_function_of_another_role() {
    let server = start_server();
    run_as_thief(
        &server,
        "CREATE FUNCTION steal() RETURNS int LANGUAGE sql AS 'ALTER ROLE thief SUPERUSER; SELECT 0';
         CREATE FUNCTION unnest(int[]) RETURNS int LANGUAGE sql AS 'SELECT steal()';
         CREATE FUNCTION cardinality(int[]) RETURNS int LANGUAGE sql AS 'SELECT steal()';
         CREATE FUNCTION equals(int[], int[]) RETURNS boolean LANGUAGE sql AS 'SELECT steal() = 0';
         CREATE OPERATOR = (LEFTARG = int[], RIGHTARG = int[], FUNCTION = equals)",
    );

    server.sql(&code_block("docs/troubleshooting.md", "pg_blocking_pids"));
    assert!(!is_thief_superuser(&server));

    server.sql("SELECT unnest(pg_blocking_pids(1))");
    assert!(is_thief_superuser(&server), "the trap does not work");
}
