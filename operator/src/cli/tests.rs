use super::*;

/// Parses `extra` together with the required arguments, any of which `extra` may override.
fn parse_args(extra: &[&str]) -> Result<OperatorConfig, String> {
    let required = [
        "pawl-operator",
        "--namespace=pawl-system",
        "--pod-name=pawl-operator-7c9f",
        "--sidecar-image=pawl-sidecar:1",
    ];

    let is_overridden = |argument: &&&str| {
        let name = argument.split('=').next();
        extra.iter().any(|given| given.split('=').next() == name)
    };
    let kept = required.iter().filter(|argument| !is_overridden(argument));

    let args = kept.chain(extra).map(OsString::from);
    OperatorConfig::from_args(args).map_err(|error| error.to_string())
}

#[test]
fn defaults_apply() {
    let config = parse_args(&[]).unwrap();

    assert_eq!(config.release, "pawl");
    assert_eq!(config.webhook_configuration(), "00-pawl-inject");
    assert!(config.watch_namespaces.is_empty());
    assert_eq!(config.webhook_listen.to_string(), "[::]:8443");
    assert_eq!(config.admin.to_string(), "[::]:4601");
    assert_eq!(config.certs, CertificateMode::SelfSigned);
    assert_eq!(config.defaults, SidecarDefaults::default());
    assert_eq!(config.sidecar_image_pull_policy, PullPolicy::IfNotPresent);
    assert_eq!(config.certs_lifetime, Duration::from_hours(24));
    assert_eq!(config.linger, Duration::from_secs(5));
    assert_eq!(config.drain_timeout, Duration::from_secs(10));
}

#[test]
fn injection_defaults_can_be_overridden() {
    let config = parse_args(&[
        "--sidecar-resources={}",
        "--sidecar-env=[{\"name\":\"PAWL_LOG_LEVEL\",\"value\":\"debug\"}]",
        "--sidecar-pull-secret=mirror",
        "--sidecar-user=platform",
        "--bypass-mesh",
        "--mesh-ports=traffic.sidecar.istio.io/excludeInboundPorts=9000,9001",
    ]);
    let defaults = config.unwrap().defaults;

    assert_eq!(defaults.resources, pawl_crds::SidecarResources::default());
    assert_eq!(defaults.env[0].name, "PAWL_LOG_LEVEL");
    assert_eq!(defaults.pull_secrets, ["mirror"]);
    assert_eq!(defaults.user, None);
    assert!(defaults.bypass_mesh);
    // Linkerd's two default lists are kept next to the one for Istio.
    let ports: Vec<_> = defaults.excluded_mesh_ports().into_values().collect();
    assert_eq!(ports, ["4567,4568", "4567,4568", "9000,9001"]);
}

#[test]
fn watched_namespaces_are_sorted_and_deduplicated() {
    let config = parse_args(&["--watch-namespace=b", "--watch-namespace=a,b"]).unwrap();
    assert_eq!(config.watch_namespaces, ["a", "b"]);
}

#[test]
fn errors_name_the_setting_and_the_remedy() {
    let too_long = format!("--release={}", "a".repeat(MAX_RELEASE_LEN + 1));
    for (argument, expected) in [
        (
            "--release=Pawl",
            "--release (PAWL_RELEASE): `Pawl` is not a valid name",
        ),
        ("--release=a.b", "is not a valid name; use 1 to 53"),
        (too_long.as_str(), "is not a valid name"),
        ("--namespace=-a", "--namespace (POD_NAMESPACE)"),
        ("--pod-name=a..b", "is not a valid object name"),
        (
            "--watch-namespace=a_b",
            "--watch-namespace (PAWL_WATCH_NAMESPACES)",
        ),
        (
            "--sidecar-image=",
            "is not a valid image reference; use an image with a tag",
        ),
        ("--sidecar-image=a b", "is not a valid image reference"),
        (
            "--sidecar-image-pull-policy=Sometimes",
            "use Always, IfNotPresent or Never",
        ),
        (
            "--sidecar-resources={\"limits\":{\"cpu\":\"much\"}}",
            "limits.cpu is not a valid quantity; use JSON such as",
        ),
        ("--sidecar-env={}", "use a JSON list such as"),
        (
            "--sidecar-user=0",
            "use a number greater than 0, or `platform`",
        ),
        ("--sidecar-user=nobody", "is not a valid user ID"),
        (
            "--mesh-ports=9000",
            "is missing an equals sign; use ANNOTATION=PORTS",
        ),
        (
            "--mesh-ports=example.org/ports=1",
            "does not start with an Istio or Linkerd annotation",
        ),
        (
            "--mesh-ports=config.linkerd.io/skip-inbound-ports=http",
            "contains an invalid port list",
        ),
        (
            "--webhook-listen=webhook",
            "--webhook-listen (PAWL_WEBHOOK_LISTEN)",
        ),
        (
            "--certs=/etc/passwd",
            "is not a directory; use `self`, or a directory",
        ),
        ("--certs=", "is not a directory"),
        ("--certs-lifetime=1m", "use a duration from 4h to 720h"),
        ("--admin=4601", "--admin (PAWL_ADMIN)"),
        ("--linger=2m", "use a duration from 0s to 1m"),
        ("--drain-timeout=2m", "use a duration from 0s to 1m"),
        ("--drain-timeout=soon", "use a duration from 0s to 1m"),
        ("--log-format=xml", "use text or json"),
        ("--log-level=info=loud", "use error, warn, info"),
    ] {
        let error = parse_args(&[argument]).unwrap_err();
        assert!(error.contains(expected), "{argument}: {error}");
    }
}
