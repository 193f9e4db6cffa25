use pawl_crds::BackendSpec;

use super::*;

fn build(url: &str, assignments: &[&str]) -> Result<InlinePolicy, String> {
    parse_url(url)
        .and_then(|url| build_policy(url, assignments))
        .map_err(|error| error.to_string())
}

#[test]
fn every_form_of_url_becomes_a_valid_policy() {
    let nodes = ["redis://a:1", "rediss://b:2/3", "redis://c:6379"].map(|url| json!({"url": url}));
    let cases = json!({
        "memory": {"memory": {}},
        "kubernetes": {"kubernetes": {}},
        "redis://cache.": {"redis": {"url": "redis://cache.:6379"}},
        "rediss://[::1]:7000/3?waitReplicas=1": {"redis": {"url": "rediss://[::1]:7000/3", "waitReplicas": 1}},
        "redlock:a:1,rediss://b:2/3,c": {"redlock": {"nodes": nodes}},
        "sentinel:main@a,b:5000": {"redis": {"sentinel": {"masterName": "main", "nodes": ["a:26379", "b:5000"]}}},
        "cluster:[::1],b:7000": {"redis": {"cluster": {"nodes": ["[::1]:6379", "b:7000"]}}},
        "postgresql://db:6432/app": {"postgres": {"url": "postgres://db:6432/app"}},
        "postgres://ann@a,b/app?mode=row&sslmode=require": {"postgres": {"url": "postgres://a,b/app?sslmode=require", "mode": "Row"}},
        "postgres://ann@/app?host=/run/postgresql": {"postgres": {"url": "postgres:///app?host=/run/postgresql"}},
        "etcd://a:1,b/": {"etcd": {"endpoints": ["http://a:1", "http://b:2379"]}},
        "etcds://a": {"etcd": {"endpoints": ["https://a:2379"]}},
        "zookeeper://a/x": {"zookeeper": {"servers": ["a:2181"], "chroot": "/x"}},
        "gs://locks": {"bucket": {"url": "gs://locks"}},
        "s3://locks/pawl?endpoint=http://minio:9000&region=eu-1": {"bucket": {"url": "s3://locks/pawl", "endpoint": "http://minio:9000", "region": "eu-1"}},
    });

    for (url, expected) in cases.as_object().unwrap() {
        let expected: BackendSpec = serde_json::from_value(expected.clone()).unwrap();
        let policy = build(url, &[]).unwrap_or_else(|error| panic!("{url}: {error}"));
        assert_eq!(policy.settings().backend.spec, expected, "{url}");
    }
}

#[test]
fn the_login_is_decoded_and_kept_out_of_the_policy() {
    for form in [
        "redis://LOGIN@h:1/2",
        "redlock:redis://LOGIN@a,LOGIN@b,c",
        "sentinel:LOGIN@main@a",
        "cluster:LOGIN@a,b",
        "postgres://LOGIN@h/app?sslmode=require",
        "etcd://LOGIN@a,b",
        "zookeeper://LOGIN@a,b/x",
        "s3://LOGIN@locks/pawl",
    ] {
        let policy = build(&form.replace("LOGIN", "ann:hunt%2Fer@2:"), &[]).unwrap();
        let login = policy.login();
        assert_eq!(login.username.as_deref(), Some("ann"), "{form}");
        assert_eq!(login.password.as_ref().unwrap().expose(), "hunt/er@2:");

        let visible = format!("{policy} {policy:?}");
        assert!(!visible.contains("hunt"), "{visible}");
    }
}

#[test]
fn fields_get_the_type_that_the_schema_gives_them() {
    let assignments = [
        "lease.ttl=5s",
        "spec.lease.ttl=30s",
        "keys.prefix=2024",
        "keys.maxHeld=7",
        "keys.allow=[a/*, b=c]",
        "metadata.name=7",
        "backend.zookeeper.tls={serverName: zk}",
    ];
    let policy = build("zookeeper://a", &assignments).unwrap();
    let settings = policy.settings();

    assert_eq!(settings.ttl.as_millis(), 30_000);
    assert_eq!(settings.backend.scope.as_str(), "=2024");
    assert_eq!(settings.max_held, 7);
    assert_eq!(settings.allow[1].as_str(), "b=c");
    assert_eq!(settings.name.as_str(), "7");
    assert!(
        settings
            .backend
            .spec
            .zookeeper
            .as_ref()
            .unwrap()
            .tls
            .is_some()
    );
}

#[test]
fn refusals_name_the_field_and_never_the_password() {
    for (url, assignment, expected) in [
        (
            "mysql://u:hunter2@h",
            "",
            "write memory, kubernetes, redis://",
        ),
        ("redis:u:hunter2@h", "", "not the URL of a backend"),
        ("sentinel:a,b", "", "not the URL of a backend"),
        ("redis://u:a/hunter2@h", "", "percent-encoded"),
        ("redis://u:a?hunter2=@h", "", "percent-encoded"),
        ("redis://u:hunter2", "", "spec.backend.redis.url: must be"),
        ("redlock:u:hunter2@a,u:other@b,c", "", "different logins"),
        ("redlock:u:hunter2@a,b", "", "spec.backend.redlock.nodes"),
        (
            "postgres://h/db?password=hunter2",
            "",
            "postgres.password: is not a field",
        ),
        ("postgres://h/db?sslmode=prefer", "", "?sslmode=require"),
        ("redis://169.254.169.254", "", "metadata service"),
        (
            "redis://h",
            "backend.redis.url=redis://:hunter2@h",
            "must not contain a password",
        ),
        ("redis://h", "redis://:hunter2@h?a=b", "write FIELD=VALUE"),
        ("redis://h", "lease.ttl", "write FIELD=VALUE"),
        (
            "redis://h",
            "lease.tll=1s",
            "spec.lease.tll: is not a field",
        ),
        (
            "redis://h",
            "keys.allow=[hunter2",
            "spec.keys.allow: must be a list",
        ),
        (
            "redis://h",
            "purpose=Correctness",
            "needs a backend of class Safe",
        ),
        (
            "s3://locks",
            "lease.ttl=1s",
            "--set (PAWL_SET): the policy is refused: spec.lease.ttl",
        ),
    ] {
        let assignments = Vec::from_iter((!assignment.is_empty()).then_some(assignment));
        let error = build(url, &assignments).unwrap_err();
        assert!(error.contains(expected), "{url} {assignment}: {error}");
        assert!(!error.contains("hunter2"), "{error}");
    }
}
