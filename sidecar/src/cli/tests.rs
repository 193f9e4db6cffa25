use clap::CommandFactory;

use super::*;

fn parse(args: &[&str]) -> Result<SidecarConfig, String> {
    let args = std::iter::once(PROGRAM).chain(args.iter().copied());
    SidecarConfig::parse(args.map(OsString::from)).map_err(|error| error.to_string())
}

fn directory(config: &SidecarConfig) -> &str {
    match &config.policies {
        PolicySource::Directory(path) => path.to_str().unwrap(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn only_the_policy_directory_is_required() {
    let config = parse(&["--policies", "/p"]).unwrap();
    assert_eq!(directory(&config), "/p");
    assert_eq!(config.flags.listen.to_string(), "127.0.0.1:4600");
    assert_eq!(config.flags.admin_address().port(), 4601);
    assert_eq!(config.flags.drain_timeout, Duration::ZERO);
    assert_eq!(config.flags.limits(), EngineLimits::default());

    let error = parse(&[]).unwrap_err();
    assert!(
        error.contains("--policies DIR, --backend URL or --dev"),
        "{error}"
    );
}

#[test]
fn policies_have_one_source_and_only_dev_may_leave_the_loopback() {
    assert!(parse(&["--dev", "--listen", "0.0.0.0:4600"]).is_ok());
    assert!(parse(&["--dev"]).unwrap().flags.listen.ip().is_loopback());

    for (args, expected) in [
        ("--backend memory --listen 0.0.0.0:4600", "is reachable"),
        ("--dev --policies /p", "cannot be combined with --policies"),
        (
            "--dev --backend memory",
            "cannot be combined with --backend",
        ),
        (
            "--dev --set backend={\"kubernetes\":{}}",
            "keeps its locks in memory",
        ),
        (
            "--backend memory --policies /p",
            "cannot be combined with --policies",
        ),
        (
            "--set lease.ttl=1s --policies /p",
            "cannot be combined with --policies",
        ),
    ] {
        let error = parse(&args.split(' ').collect::<Vec<_>>()).unwrap_err();
        assert!(error.contains(expected), "{args}: {error}");
    }
}

#[test]
fn errors_name_the_invalid_setting() {
    for (args, expected) in [
        (
            ["--listen", "0.0.0.0:4600"],
            "--listen (PAWL_LISTEN): 0.0.0.0 is reachable",
        ),
        (["--listen", "localhost:1"], "--listen (PAWL_LISTEN)"),
        (["--admin", "4601"], "--admin (PAWL_ADMIN)"),
        (["--identity", "a b"], "--identity (PAWL_IDENTITY)"),
        (
            ["--drain-timeout", "10"],
            "--drain-timeout (PAWL_DRAIN_TIMEOUT)",
        ),
        (["--drain-timeout", "61m"], "too long"),
        (["--log-format", "xml"], "use text or json"),
        (["--log-level", "info,=x=y"], "--log-level (PAWL_LOG_LEVEL)"),
        (["--max-keys", "0"], "--max-keys (PAWL_MAX_KEYS)"),
        (
            ["--max-waiters", "1000001"],
            "--max-waiters (PAWL_MAX_WAITERS)",
        ),
        (["--secrets", "Cargo.toml"], "--secrets (PAWL_SECRETS)"),
    ] {
        let args = [&["--policies", "/p"], &args[..]].concat();
        let error = parse(&args).unwrap_err();
        assert!(error.contains(expected), "{args:?}: {error}");
    }

    let file = tempfile::NamedTempFile::new().unwrap();
    let error = parse(&["--policies", file.path().to_str().unwrap()]).unwrap_err();
    assert!(error.contains("is not a directory"), "{error}");
}

#[test]
fn every_flag_has_an_environment_variable_and_help_text() {
    let command = Args::command();
    for argument in command.get_arguments().filter(|it| !it.is_hide_set()) {
        let name = argument.get_long().unwrap();
        if name == "help" || name == "version" {
            continue;
        }
        // Two variables are read without clap.
        if !["backend", "set"].contains(&name) {
            let env = argument.get_env().and_then(|env| env.to_str()).unwrap();
            assert_eq!(
                env,
                format!("PAWL_{}", name.to_uppercase().replace('-', "_"))
            );
        }
        assert!(argument.get_help().is_some(), "{name}");
        assert!(argument.get_help_heading().is_some(), "{name}");
    }
}

#[test]
fn check_needs_no_other_flag_and_connects_only_on_request() {
    let has_own_path = |config: &SidecarConfig| matches!(&config.policies, PolicySource::Manifests(paths) if paths == &[PathBuf::from("/c")]);
    let config = parse(&["--check", "/c"]).unwrap();
    assert!(has_own_path(&config));
    assert_eq!(config.flags.check_scope(), Some(CheckScope::Files));

    let config = parse(&["--check", "/c", "--check-backends", "--policies", "/p"]).unwrap();
    assert!(has_own_path(&config));
    assert_eq!(config.flags.check_scope(), Some(CheckScope::Backends));

    assert!(parse(&["--policies", "/p", "--check-backends"]).is_err());
}

#[test]
fn help_has_all_sections_and_a_valid_example() {
    let help = Args::command().render_long_help().to_string();
    for part in [
        "Policies:",
        "Lock API:",
        "Operation:",
        "Limits:",
        "Examples:",
        "Exit codes:",
    ] {
        assert!(help.contains(part), "{part} in {help}");
    }

    // Only `pawl` and the operator pass these.
    for internal in ["--private", "--from-argument", "--access", "--copy-cli"] {
        assert!(!help.contains(internal), "{internal} in {help}");
    }

    let mut commands = EXAMPLES
        .lines()
        .filter_map(|line| line.trim().strip_prefix(PROGRAM));
    let first_example: Vec<_> = commands.next().unwrap().split_whitespace().collect();
    parse(&first_example).unwrap();
}

#[test]
fn file_access_defaults_to_the_group() {
    let config = parse(&["--policies", "/p"]).unwrap();
    assert_eq!(config.flags.file_access(), FileAccess::Group);

    let config = parse(&["--policies", "/p", "--shared-files"]).unwrap();
    assert_eq!(config.flags.file_access(), FileAccess::Everyone);
}
