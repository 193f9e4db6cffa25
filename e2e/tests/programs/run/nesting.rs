//! Tests that an outer `pawl run` never changes where the script inside it locks.

use pawl_e2e::server::redis::RedisServer;
use pawl_fixtures::cli::{CliFixture, EXIT_BUSY, EXIT_USAGE};

use super::servers::start_redis;

/// Starts a Redis that needs a password, and returns its URL with that password.
fn start_protected_redis() -> (RedisServer, String) {
    let (redis, _) = start_redis();
    let () = redis.run(&["CONFIG", "SET", "requirepass", "s3cret"]);
    let url = redis.url().replace("//", "//:s3cret@");
    (redis, url)
}

/// Each script must find the key held, which it is only where the script would lock on its own.
#[test]
fn a_script_locks_where_it_would_without_the_outer_run() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let [(outer, _), (inner, _)] = [start_redis(), start_redis()];
    let (_protected, protected) = start_protected_redis();
    let (outer, inner) = (outer.url(), inner.url());
    let hold = "-c 'echo > $PAWL_KEY; exec sleep 60'";
    let _holders = [
        format!("exec pawl run on-host {hold}"),
        format!("exec pawl run --backend {inner} on-inner {hold}"),
        format!("exec pawl run --backend {outer} --set keys.prefix=shop in-shop {hold}"),
        format!("PAWL_BACKEND={protected} exec pawl run on-protected {hold}"),
    ]
    .map(|line| fixture.shell(&line));
    for key in ["on-host", "on-inner", "in-shop", "on-protected"] {
        fixture.wait_for_line(key);
    }

    let with_flag = format!("pawl run --backend {outer}");
    let with_variable = format!("PAWL_BACKEND={outer} pawl run");
    let with_password = format!("PAWL_BACKEND={protected} pawl run");
    let on_inner = format!("PAWL_BACKEND={inner} pawl run -n on-inner true");
    for (outer_run, script) in [
        (&with_flag, on_inner.as_str()),
        (&with_variable, &on_inner),
        (&with_password, &on_inner),
        (&"pawl run".to_owned(), &on_inner),
        (&with_flag, "pawl run -n on-host true"),
        (
            &with_variable,
            "unset PAWL_BACKEND; pawl run -n on-host true",
        ),
        (&with_password, "PAWL_BACKEND= pawl run -n on-host true"),
        (
            &format!("PAWL_BACKEND={inner} {with_flag}"),
            "pawl run -n on-inner true",
        ),
        (
            &with_variable,
            "PAWL_SET=keys.prefix=shop pawl run -n in-shop true",
        ),
        (
            &with_variable.replace("//", "//default:@"),
            "PAWL_SET=keys.prefix=shop pawl run -n in-shop true",
        ),
        (&with_password, "pawl run -n on-protected true"),
        (
            &with_password,
            "pawl run middle pawl run -n on-protected true",
        ),
        (
            &with_password,
            "PAWL_BACKEND=${PAWL_BACKEND:-redis://localhost:1} pawl run -n on-protected true",
        ),
        (
            &with_password,
            &format!("pawl run --backend {outer} middle pawl run -n on-protected true"),
        ),
    ] {
        fixture.write("script", script);
        let mut run = fixture.shell(&format!("{outer_run} nightly sh script"));

        let code = run.wait_for_exit().code();
        assert_eq!(
            code,
            Some(EXIT_BUSY),
            "{outer_run}: {script}: {}",
            run.output()
        );
    }
}

#[test]
fn a_sidecar_with_another_policy_is_not_shared() {
    let fixture = CliFixture::new("");
    let (_redis, url) = start_protected_redis();

    for (outer_options, script) in [
        ("--set keys.prefix=shop", "pawl run k true"),
        ("", "PAWL_SET=keys.prefix=shop pawl run k true"),
        ("", "pawl run --set keys.prefix=shop k true"),
        ("", "PAWL_URL=unix:api pawl run k true"),
    ] {
        fixture
            .shell(&format!(
                "PAWL_BACKEND={url} pawl run {outer_options} nightly -c '{script}'"
            ))
            .assert_exit_with(EXIT_USAGE, "choose with --backend or --sidecar");
    }
}

#[test]
fn client_libraries_get_the_private_sidecar_only_if_it_is_the_one_in_the_variable() {
    let fixture = CliFixture::new("");
    let (redis, _) = start_redis();
    let url = redis.url();

    for (outer_run, has_url) in [
        (format!("PAWL_BACKEND={url} pawl run"), true),
        (
            format!("PAWL_BACKEND={url} pawl run --set keys.prefix=shop"),
            false,
        ),
        (format!("pawl run --backend {url}"), false),
        (
            format!("PAWL_POLICY=payments PAWL_BACKEND={url} pawl run"),
            false,
        ),
        (
            format!("PAWL_TOKEN_FILE=token PAWL_BACKEND={url} pawl run"),
            false,
        ),
    ] {
        let mut run = fixture.shell(&format!("{outer_run} k printenv PAWL_URL"));
        run.assert_exit(i32::from(!has_url));
    }
}

#[test]
fn a_run_with_a_sidecar_of_its_own_does_not_wait_for_the_outer_run() {
    let (redis, _) = start_redis();

    CliFixture::new("")
        .shell(&format!(
            "PAWL_BACKEND={} pawl run k pawl run k true",
            redis.url()
        ))
        .assert_exit_with(EXIT_USAGE, "not re-entrant");
}

#[test]
fn a_run_in_between_does_not_redirect_a_saved_backend() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();
    let (_protected, protected) = start_protected_redis();
    let (other, _) = start_redis();
    let inner = "env PAWL_BACKEND=$main pawl run b true";
    let script = format!(
        "main=$PAWL_BACKEND; PAWL_BACKEND={} pawl run a {inner}",
        other.url()
    );
    fixture.write("script", &script);

    fixture
        .shell(&format!("PAWL_BACKEND={protected} pawl run k sh script"))
        .assert_exit_with(EXIT_USAGE, "other than the innermost enclosing one");
}

#[test]
fn a_backend_that_is_not_utf8_is_not_ignored() {
    let (fixture, _sidecar) = CliFixture::with_sidecar();

    fixture
        .shell(r"PAWL_BACKEND=$(printf 'redis://\351') pawl run k true")
        .assert_exit(EXIT_USAGE);
}
