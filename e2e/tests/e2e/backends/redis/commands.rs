//! Servers with renamed or disabled commands.

use pawl_backends::redis::RedisConfig;
use pawl_lock::{
    Backend,
    backend::{CallOutcome, ErrorCategory},
};

use super::bench::{attempt, backend, configured, fails, release, server, take};

/// The error names a required command that is missing, and no lock is attempted.
#[tokio::test]
async fn a_command_that_is_needed_is_named() {
    for command in ["EVAL", "EVALSHA", "PEXPIREAT", "ZADD"] {
        let server = server(&[&format!("rename-command {command} \"\"")]);
        let error = fails(&backend(server.url()), &attempt()).await;
        assert_eq!(
            (error.category(), error.outcome()),
            (ErrorCategory::Config, CallOutcome::NotApplied),
            "{error}"
        );
        let named = format!("does not know the command {command},");
        assert!(error.to_string().contains(&named), "{error}");
    }
}

/// Optional commands may be renamed, and the check reports the missing function. Without `HELLO` the server behaves
/// like a proxy that speaks RESP2 only.
#[tokio::test]
async fn commands_that_are_optional_may_be_renamed() {
    for (command, finding) in [
        ("CLIENT", None),
        ("COMMAND", None),
        ("INFO", Some("EvictionUnsafe")),
        ("SUBSCRIBE", Some("HintsForbidden")),
        ("PUBLISH", Some("HintsForbidden")),
        ("HELLO", Some("HintsForbidden")),
    ] {
        let server = server(&[&format!("rename-command {command} \"\"")]);
        let backend = configured(RedisConfig {
            allow_eviction: true,
            ..RedisConfig::new(server.url())
        });
        let found = backend.check().await.unwrap();
        let found: Vec<_> = found.iter().map(|finding| finding.reason).collect();
        assert_eq!(found, Vec::from_iter(finding), "{command}");
        let hold = attempt();
        let token = take(&backend, &hold).await;
        backend.release(&release(&hold, token)).await.unwrap();
    }
}
