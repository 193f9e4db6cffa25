//! Tests with servers that have renamed or disabled commands.

use pawl_backends::redis::RedisConfig;
use pawl_lock::backend::{CallOutcome, ErrorCategory};

use super::fixture::{attempt, open_backend, open_backend_at, start_server};

/// If a required command is missing, the error names it, and no lock is attempted.
#[tokio::test]
async fn a_missing_required_command_is_named() {
    for command in ["EVAL", "EVALSHA", "PEXPIREAT", "ZADD"] {
        let server = start_server(&[&format!("rename-command {command} \"\"")]);
        let error = open_backend_at(server.url()).expect_error(&attempt()).await;
        assert_eq!(
            (error.category(), error.outcome()),
            (ErrorCategory::Config, CallOutcome::NotApplied),
            "{error}"
        );
        let expected = format!("does not support the required command {command}:");
        assert!(error.to_string().contains(&expected), "{error}");
    }
}

/// Optional commands may be missing, and the check reports what is lost without them. Without
/// `HELLO`, the server behaves like a proxy that speaks only RESP2.
#[tokio::test]
async fn optional_commands_may_be_missing() {
    for (command, finding) in [
        ("CLIENT", None),
        ("COMMAND", None),
        ("INFO", Some("EvictionUnsafe")),
        ("SUBSCRIBE", Some("HintsForbidden")),
        ("PUBLISH", Some("HintsForbidden")),
        ("HELLO", Some("HintsForbidden")),
    ] {
        let server = start_server(&[&format!("rename-command {command} \"\"")]);
        let sidecar = open_backend(RedisConfig {
            allow_eviction: true,
            recovery_pause: command != "INFO",
            ..RedisConfig::new(server.url())
        });

        let findings = sidecar.backend.check().await.unwrap();
        let reasons: Vec<_> = findings.iter().map(|finding| finding.reason).collect();
        assert_eq!(reasons, Vec::from_iter(finding), "{command}");

        let hold = attempt();
        let granted = sidecar.expect_granted(&hold).await;
        sidecar.release(&hold, granted.token).await;
    }
}
