use pawl_crds::BackendSpec;

use super::*;

fn build(url: &str, assignments: &[&str]) -> Result<InlinePolicy, String> {
    build_in(&[], url, assignments)
}

fn build_in(
    environment: &[(&str, &str)],
    url: &str,
    assignments: &[&str],
) -> Result<InlinePolicy, String> {
    let variable = |name: &str| {
        let entry = environment.iter().find(|entry| entry.0 == name);
        entry.map(|entry| entry.1.to_owned())
    };
    parse_url(url, &variable)
        .and_then(|url| build_policy(url, assignments))
        .map_err(|error| error.to_string())
}

#[test]
fn every_form_of_url_becomes_a_valid_policy() {
    let nodes = ["redis://a:1", "redis://b:2/3", "redis://c:6379"].map(|url| json!({"url": url}));
    let cases = json!({
        "memory": {"memory": {}},
        "kubernetes": {"kubernetes": {}},
        "redis://cache.": {"redis": {"url": "redis://cache.:6379"}},
        "rediss://[::1]:7000/3?waitReplicas=1": {"redis": {"url": "rediss://[::1]:7000/3", "waitReplicas": 1}},
        "redlock:a:1,redis://b:2/3,c": {"redlock": {"nodes": nodes}},
        "sentinel:main@a,b:5000": {"redis": {"sentinel": {"masterName": "main", "nodes": ["a:26379", "b:5000"]}}},
        "cluster:[::1],b:7000": {"redis": {"cluster": {"nodes": ["[::1]:6379", "b:7000"]}}},
        "postgresql://db:6432/app": {"postgres": {"url": "postgres://db:6432/app"}},
        "postgres://db/app?sslmode=disable": {"postgres": {"url": "postgres://db/app?sslmode=disable"}},
        "postgres://localhost,127.0.0.2,[::1]/app": {"postgres": {"url": "postgres://localhost,127.0.0.2,[::1]/app"}},
        "postgres://localhost/app?host=db": {"postgres": {"url": "postgres://db/app"}},
        "postgres://ann@a,b/app?mode=row&sslmode=require": {"postgres": {"url": "postgres://a,b/app?sslmode=require", "mode": "Row"}},
        "postgres://ann@/app?host=/run/postgresql": {"postgres": {"url": "postgres:///app?host=/run/postgresql"}},
        "postgresql+asyncpg://[::1]:1,b/app?schema=public&pgbouncer=true": {"postgres": {"url": "postgres://[::1]:1,b/app", "mode": "Row"}},
        "postgres://db/app?channel_binding=require": {"postgres": {"url": "postgres://db/app?sslmode=require", "channelBinding": "Require"}},
        "postgres://db/app?ssl=true": {"postgres": {"url": "postgres://db/app?sslmode=require"}},
        "postgres://db/app?sslmode=verify-ca&sslrootcert=system": {"postgres": {"url": "postgres://db/app?sslmode=verify-ca"}},
        "postgres://localhost/a%2Eb?host=/cloudsql/p:r:i": {"postgres": {"url": "postgres:///a.b?host=/cloudsql/p:r:i"}},
        "postgres://%2Frun%2Fpg:5433/app": {"postgres": {"url": "postgres:///app?host=/run/pg&port=5433"}},
        "postgres://x/y?host=a,b&port=1&dbname=app": {"postgres": {"url": "postgres://a:1,b:1/app"}},
        "valkeys://cache?db=2": {"redis": {"url": "rediss://cache:6379/2"}},
        "redis://cache?ssl=True": {"redis": {"url": "rediss://cache:6379", "tls": {}}},
        "redis+unix:///run/redis.sock?db=1": {"redis": {"url": "unix:///run/redis.sock?db=1"}},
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
            "expected memory, kubernetes, redis://",
        ),
        ("redis:u:hunter2@h", "", "unrecognized backend URL"),
        ("sentinel:a,b", "", "unrecognized backend URL"),
        ("redis://u:a/hunter2@h", "", "percent-encode"),
        ("redis://u:a?hunter2=@h", "", "percent-encode"),
        ("redis://u:hunter2", "", "the URL must be redis://"),
        (
            "redlock:u:hunter2@a,u:other@b,c",
            "",
            "different credentials",
        ),
        ("redlock:u:hunter2@a,b", "", "spec.backend.redlock.nodes"),
        ("postgres://h/db?sslmode=prefer", "", "?sslmode=require"),
        ("redis://169.254.169.254", "", "metadata service"),
        (
            "redis://h",
            "backend.redis.url=redis://:hunter2@h",
            "must not contain a password",
        ),
        ("redis://h", "redis://:hunter2@h?a=b", "use FIELD=VALUE"),
        ("redis://h", "lease.ttl", "use FIELD=VALUE"),
        ("redis://h", "keys.prefix=", "keys.prefix is empty"),
        (
            "redis://h",
            "lease.tll=1s",
            "spec.lease.tll: is not a known field",
        ),
        (
            "redis://h",
            "keys.allow=[hunter2",
            "spec.keys.allow: must be a list",
        ),
        (
            "redis://h",
            "purpose=Correctness",
            "requires a backend of class Safe",
        ),
        (
            "s3://locks",
            "lease.ttl=1s",
            "--set (PAWL_SET): invalid policy: spec.lease.ttl",
        ),
    ] {
        let assignments = Vec::from_iter((!assignment.is_empty()).then_some(assignment));
        let error = build(url, &assignments).unwrap_err();
        assert!(error.contains(expected), "{url} {assignment}: {error}");
        assert!(!error.contains("hunter2"), "{error}");
    }
}

#[test]
fn a_login_without_a_colon_is_a_password_for_redis() {
    let policy = build("redis://hunter2@h", &[]).unwrap();

    assert_eq!(policy.login().username, None);
    assert_eq!(
        policy.login().password.as_ref().unwrap().expose(),
        "hunter2"
    );
}

#[test]
fn an_at_sign_alone_does_not_make_a_url_secret() {
    for (url, expected) in [
        ("sentinel:main@a", false),
        ("redis://ann:@h", false),
        ("postgres://ann@h:5432/db", false),
        ("sentinel::hunter2@main@a", true),
        ("redis://hunter2@h", true),
        ("postgres://ann:hunter2@h/db", true),
        ("postgres://ann@h/db?password=hunter2", true),
    ] {
        let policy = build_in(&[("PGPASSWORD", "other")], url, &[]).unwrap();
        assert_eq!(policy.has_password_in_url(), expected, "{url}");
    }
}

#[test]
fn a_plus_in_a_parameter_is_a_space_only_for_redis() {
    for (url, expected) in [("redis://h", "a b+"), ("postgres://h/db", "a+b+")] {
        let policy = build(&format!("{url}?password=a+b%2B"), &[]).unwrap();
        assert_eq!(policy.login().password.as_ref().unwrap().expose(), expected);
    }
}

#[test]
fn the_url_wins_over_the_variables_of_libpq() {
    let environment = [
        ("PGUSER", "bob"),
        ("PGPASSWORD", "other"),
        ("PGSSLMODE", "require"),
        ("PGSSLROOTCERT", "/none"),
    ];

    let policy = build_in(&environment, "postgres://ann:own@h/db?sslmode=disable", &[]).unwrap();

    assert_eq!(policy.login().username.as_deref(), Some("ann"));
    assert_eq!(policy.login().password.as_ref().unwrap().expose(), "own");
    assert!(
        !policy
            .settings()
            .backend
            .spec
            .postgres
            .as_ref()
            .unwrap()
            .uses_tls()
    );
}

#[test]
fn postgres_uses_tls_unless_it_is_local_or_disabled() {
    let uses_tls = |sslmode, url, assignments: &[&str]| {
        let policy = build_in(&[("PGSSLMODE", sslmode)], url, assignments).unwrap();
        let postgres = policy.settings().backend.spec.postgres.as_ref();
        postgres.unwrap().uses_tls()
    };

    for (url, expected) in [
        ("postgres://db/app", true),
        ("postgres://localhost,10.0.0.1:5433/app", true),
        ("postgres://localhost.example/app", true),
        ("postgres://[fd00::1]/app", true),
        ("postgres://localhost/app?sslmode=require", true),
        ("postgres://db/app?sslmode=disable", false),
        ("postgres://localhost:1,127.0.0.2,[::1],[::1]:2/app", false),
        ("postgres:///app?host=/run/postgresql", false),
    ] {
        assert_eq!(uses_tls("", url, &[]), expected, "{url}");
    }

    let set_tls = "backend.postgres.tls.serverName=db";
    assert!(!uses_tls("disable", "postgres://db/app", &[]));
    assert!(uses_tls("disable", "postgres://db/app", &[set_tls]));
    assert!(build("postgres://db/app?sslmode=disable", &[set_tls]).is_err());
}

#[test]
fn no_variable_that_protects_the_password_is_ignored() {
    let build_with = |name, value| build_in(&[(name, value)], "postgres://ann@localhost/db", &[]);

    for (name, value, expected) in [
        (
            "PGREQUIRESSL",
            "1",
            json!({"url": "postgres://localhost/db?sslmode=require"}),
        ),
        (
            "PGCHANNELBINDING",
            "require",
            json!({"url": "postgres://localhost/db?sslmode=require", "channelBinding": "Require"}),
        ),
        (
            "PGGSSENCMODE",
            "disable",
            json!({"url": "postgres://localhost/db"}),
        ),
    ] {
        let expected: BackendSpec = serde_json::from_value(json!({"postgres": expected})).unwrap();
        let policy = build_with(name, value).unwrap();
        assert_eq!(policy.settings().backend.spec, expected, "{name}");
    }

    for (name, value) in [
        ("PGGSSENCMODE", "require"),
        ("PGSSLCERTMODE", "require"),
        ("PGREQUIREAUTH", "scram-sha-256"),
    ] {
        for url in ["postgres://ann@h/db", "postgres://ann@/db?host=/run"] {
            let error = build_in(&[(name, value)], url, &[]).unwrap_err();
            assert!(error.contains(name), "{error}");
        }
    }
}

#[test]
fn the_login_in_the_variables_goes_only_to_their_own_server() {
    for (variable, is_used) in [
        (("PGHOST", ""), true),
        (("PGHOST", "B,a"), true),
        (("PGHOST", "a"), false),
        (("PGSERVICE", "shop"), false),
    ] {
        let environment = [("PGUSER", "ann"), ("PGPASSWORD", "hunter2"), variable];
        let policy = build_in(&environment, "postgres://a,b/db", &[]).unwrap();

        let login = policy.login();
        assert_eq!(
            [login.username.is_some(), login.password.is_some()],
            [is_used; 2],
            "{variable:?}"
        );
    }
}

#[test]
fn a_url_whose_meaning_cannot_be_kept_is_refused_without_its_password() {
    for (url, expected) in [
        ("postgres://h/db?password=a&hunter2", "malformed parameter"),
        ("postgres://h/db?password=a&hunter", "malformed parameter"),
        ("postgres://h/db?sslmode=", "sslmode is empty"),
        (
            "postgres://h/db?sslmode=require?password=hunter2",
            "is not supported",
        ),
        ("redis://ann@h?password=hunter2", "two passwords"),
        (
            "postgres://h/db?secret=hunter2",
            "parameter secret or its value is not recognized",
        ),
        ("postgres://h/db?gssencmode=require", "cannot enforce"),
        ("postgres://h/db?sslcrl=list", "cannot enforce"),
        (
            "postgres://h/db?channel_binding=requir",
            "its value is not recognized",
        ),
        (
            "postgres://h/db?channel_binding=require&sslmode=disable",
            "conflicts with",
        ),
        (
            "postgres://h/db?target_session_attrs=standby",
            "require the primary",
        ),
        (
            "postgres://h/db?sslrootcert=/none",
            "sslrootcert=/none is not a file",
        ),
        (
            "postgres://h/db?sslrootcert=system&sslmode=disable",
            "conflicts with",
        ),
        ("postgres://h/my%20db", "the database name may contain"),
        ("postgres://h", "has no database name"),
        ("postgres:///db", "has no host"),
        ("redis://h?db=1&db=2", "duplicate db parameter"),
        ("redis://h/1?db=2", "specify different databases"),
        ("rediss://h?ssl_cert_reqs=none", "always verified"),
    ] {
        let error = build(url, &[]).unwrap_err();
        assert!(error.contains(expected), "{url}: {error}");
        assert!(!error.contains("hunter2"), "{error}");
    }
}
