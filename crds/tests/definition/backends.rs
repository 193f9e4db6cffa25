//! Generates the tables of `docs/backends.md` and `docs/guarantees.md` from the profiles of the backends and from the rules
//! of a policy, and checks the policies on the pages.

use std::path::Path;

use pawl_crds::{LockPolicy, parse, validate};
use pawl_lock::profile::BackendProfile;

/// The kinds of servers: the name of the example, the set-up if the profile has several, and the profile.
const SERVERS: [(&str, &str, BackendProfile); 10] = [
    ("postgres", "", BackendProfile::POSTGRES),
    ("etcd", "", BackendProfile::ETCD),
    ("zookeeper", "", BackendProfile::ZOOKEEPER),
    ("kubernetes", "", BackendProfile::KUBERNETES),
    ("bucket", "", BackendProfile::BUCKET),
    ("redis", "", BackendProfile::REDIS),
    (
        "redis-sentinel",
        ", Sentinel",
        BackendProfile::REDIS_SENTINEL,
    ),
    ("redis-cluster", ", Cluster", BackendProfile::REDIS_CLUSTER),
    ("redlock", "", BackendProfile::REDLOCK),
    ("memory", "", BackendProfile::MEMORY),
];
const START: &str = "<!-- Generated from the profiles of the backends by the test `definition`; `make bless` regenerates it. -->\n\n";
const END: &str = "\n<!-- The end of what is made. -->\n";

/// A file of the repository.
fn read(path: &str) -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    std::fs::read_to_string(root.join(path)).unwrap()
}

/// The page with `table` between its markers.
pub(crate) fn page(path: &str, table: &[String]) -> String {
    let page = read(path);
    let (before, rest) = page.split_once(START).expect(START);
    let (_, after) = rest.split_once(END).expect(END);
    format!("{before}{START}{}\n{END}{after}", table.join("\n"))
}

/// The lines of the table that compares the backends.
pub(crate) fn properties() -> Vec<String> {
    let mut table = vec![
        "| backend | class | order | shortest ttl | a dead sidecar's key is free |".to_owned(),
        "|---|---|---|---|---|".to_owned(),
    ];
    for (example, setup, profile) in SERVERS {
        let BackendProfile {
            name,
            class,
            expiry,
            ..
        } = profile;
        let policy = parse(&read(&format!("docs/examples/{example}.yaml"))).unwrap();
        let chosen = policy.spec.backend.chosen().unwrap();
        assert_eq!(chosen.kind().as_str(), name, "{example}");
        let orders = orders(&policy);
        assert_eq!(orders.contains("Fifo"), profile.has_queue, "{example}");
        if setup.is_empty() && profile != BackendProfile::MEMORY {
            let ttl = pawl_crds::ApiDuration::from_millis(profile.min_ttl.as_millis().into());
            table.push(format!(
                "| [`{name}`](backends/{name}.md) | {class} | {orders} | {ttl} | {expiry} |"
            ));
        }
    }
    table
}

/// The lines of the table of the events that give a key to two holders.
pub(crate) fn exceptions() -> Vec<String> {
    let head = ["| backend | a key has one holder, unless |", "|---|---|"];
    let rows = SERVERS.map(|(_, setup, profile)| {
        format!("| `{}`{setup} | {} |", profile.name, profile.exception)
    });
    head.map(String::from).into_iter().chain(rows).collect()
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

/// The policies of the README and of the page of each backend are valid. Those pages leave out the head of the document.
#[test]
fn the_policies_on_the_pages_are_valid() {
    const HEAD: &str = "apiVersion: pawl.dev/v1alpha1\nkind: LockPolicy\n";
    let pages = SERVERS
        .into_iter()
        .filter(|(_, setup, profile)| setup.is_empty() && *profile != BackendProfile::MEMORY)
        .map(|(.., profile)| format!("docs/backends/{}.md", profile.name));
    for path in pages.chain(["README.md".to_owned()]) {
        let page = read(&path);
        let policies: Vec<String> = page
            .split("```yaml\n")
            .skip(1)
            .filter_map(|rest| rest.split("```").next())
            .filter_map(|block| {
                if block.starts_with("spec:") {
                    Some(format!("{HEAD}metadata: {{name: page}}\n{block}"))
                } else {
                    block.starts_with(HEAD).then(|| block.to_owned())
                }
            })
            .collect();
        assert!(!policies.is_empty(), "{path} has no policy");
        for policy in policies {
            parse(&policy).unwrap_or_else(|error| panic!("{path}: {error}\n{policy}"));
        }
    }
}
