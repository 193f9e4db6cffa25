//! Generates the tables of `docs/backends.md` from the profiles of the backends and from the rules of a policy.

use std::path::Path;

use pawl_crds::{LockPolicy, parse, validate};
use pawl_lock::profile::Profile;

/// The kinds of servers, by the name of their example: the section about each, its name and its profile.
const SERVERS: [(&str, &str, &str, Profile); 11] = [
    ("memory", "memory", "`memory`", Profile::MEMORY),
    ("redis", "redis", "`redis`", Profile::REDIS),
    (
        "redis-sentinel",
        "sentinel",
        "`redis`, Sentinel",
        Profile::REDIS_SENTINEL,
    ),
    (
        "redis-cluster",
        "cluster",
        "`redis`, Cluster",
        Profile::REDIS_CLUSTER,
    ),
    ("redlock", "redlock", "`redlock`", Profile::REDLOCK),
    (
        "postgres",
        "postgres",
        "`postgres`, `Advisory`",
        Profile::POSTGRES,
    ),
    (
        "postgres-row",
        "postgres",
        "`postgres`, `Row`",
        Profile::POSTGRES,
    ),
    ("etcd", "etcd", "`etcd`", Profile::ETCD),
    ("zookeeper", "zookeeper", "`zookeeper`", Profile::ZOOKEEPER),
    (
        "kubernetes",
        "kubernetes",
        "`kubernetes`",
        Profile::KUBERNETES,
    ),
    ("bucket", "bucket", "`bucket`", Profile::BUCKET),
];
const START: &str = "<!-- Made from the profiles of the backends by the test `definition`; PAWL_BLESS=1 renews it. -->\n\n";
const END: &str = "\n<!-- The end of what is made. -->\n";

/// The page with the tables as they should be.
pub(crate) fn page(page: &str) -> String {
    let (before, rest) = page
        .split_once(START)
        .expect("the page has the start of the tables");
    let (_, after) = rest
        .split_once(END)
        .expect("the page has the end of the tables");
    format!("{before}{START}{}{END}{after}", tables())
}

fn tables() -> String {
    let mut properties = vec![
        "| backend | class | order | shortest ttl | a dead sidecar's hold ends | round trips |"
            .to_owned(),
        "|---|---|---|---|---|---|".to_owned(),
    ];
    let mut exceptions = vec![
        String::new(),
        "| backend | a key has one exclusive holder, unless |".to_owned(),
        "|---|---|".to_owned(),
    ];
    for (example, section, name, profile) in SERVERS {
        let policy = example_of(example);
        let chosen = policy
            .spec
            .backend
            .chosen()
            .expect("a valid policy has a backend");
        assert_eq!(chosen.kind().as_str(), profile.name, "{example}");
        let orders = orders(&policy);
        assert_eq!(orders.contains("Fifo"), profile.is_queued, "{example}");
        let ttl = pawl_crds::ApiDuration::from_millis(profile.min_ttl.as_millis().into());
        let name = format!("[{name}](#{section})");
        let Profile {
            class,
            expiry,
            round_trips,
            exception,
            ..
        } = profile;
        properties.push(format!(
            "| {name} | {class} | {orders} | {ttl} | {expiry} | {round_trips} |"
        ));
        exceptions.push(format!("| {name} | {exception} |"));
    }
    properties.append(&mut exceptions);
    properties.join("\n") + "\n"
}

fn example_of(name: &str) -> LockPolicy {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../docs/examples/{name}.yaml"));
    parse(&std::fs::read_to_string(path).unwrap()).unwrap()
}

/// The values of `acquire.order` that the policy may have.
fn orders(policy: &LockPolicy) -> String {
    let is_valid = |order: &&str| {
        let mut document = serde_json::to_value(policy).unwrap();
        document["spec"]["acquire"]["order"] = (*order).into();
        validate(&document).is_ok()
    };
    let orders: Vec<_> = ["Fifo", "Any"].into_iter().filter(is_valid).collect();
    assert!(!orders.is_empty(), "no order is valid");
    orders.join(", ")
}

/// The README names each backend with its class.
pub(crate) fn check_readme(readme: &str) {
    for (.., profile) in SERVERS {
        let start = format!("| `{}`", profile.name);
        let row = readme
            .lines()
            .find(|line| line.starts_with(&start))
            .expect(profile.name);
        assert!(row.contains(&format!("| {} |", profile.class)), "{row}");
    }
}
