//! Generates the tables in `docs/backends.md` and `docs/guarantees.md` from the backend profiles
//! and the validation rules, and validates the policies shown in the docs.

use std::path::Path;

use pawl_crds::{LockPolicy, parse, validate};
use pawl_lock::profile::BackendProfile;

/// Every kind of deployment, as a tuple of its file name in `docs/examples`, a suffix for the
/// backend's name in tables, and the profile. The suffix is empty for a backend's basic topology.
const DEPLOYMENTS: [(&str, &str, BackendProfile); 10] = [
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
const START_MARKER: &str = "<!-- Generated from the profiles of the backends by the test `definition`; `make bless` regenerates it. -->\n\n";
const END_MARKER: &str = "\n<!-- End of the generated section. -->\n";

/// Reads a file, given its path relative to the repository root.
fn read_repo_file(path: &str) -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    std::fs::read_to_string(root.join(path)).unwrap()
}

/// Returns the page at `path`, with the text between its markers replaced by `table`.
pub(crate) fn page_with_table(path: &str, table: &[String]) -> String {
    let page = read_repo_file(path);
    let (before, rest) = page.split_once(START_MARKER).expect(START_MARKER);
    let (_, after) = rest.split_once(END_MARKER).expect(END_MARKER);
    format!(
        "{before}{START_MARKER}{}\n{END_MARKER}{after}",
        table.join("\n")
    )
}

/// Returns the lines of the table that compares the backends.
pub(crate) fn comparison_table() -> Vec<String> {
    let mut table = vec![
        "| backend | class | order | shortest ttl | a dead sidecar's key is free |".to_owned(),
        "|---|---|---|---|---|".to_owned(),
    ];

    for (example, suffix, profile) in DEPLOYMENTS {
        let BackendProfile {
            name,
            class,
            expiry,
            ..
        } = profile;

        let policy = parse(&read_repo_file(&format!("docs/examples/{example}.yaml"))).unwrap();
        let selected = policy.spec.backend.selected().unwrap();
        assert_eq!(selected.kind().as_str(), name, "{example}");
        let orders = valid_orders(&policy);
        assert_eq!(orders.contains("Fifo"), profile.has_queue, "{example}");

        if suffix.is_empty() && profile != BackendProfile::MEMORY {
            let ttl = pawl_crds::ApiDuration::from_millis(profile.min_ttl.as_millis().into());
            table.push(format!(
                "| [`{name}`](backends/{name}.md) | {class} | {orders} | {ttl} | {expiry} |"
            ));
        }
    }

    table
}

/// Returns the lines of the table that lists, for each backend, the events that can give a key two
/// holders.
pub(crate) fn exceptions_table() -> Vec<String> {
    let header = ["| backend | a key has one holder, unless |", "|---|---|"];
    let rows = DEPLOYMENTS.map(|(_, suffix, profile)| {
        format!("| `{}`{suffix} | {} |", profile.name, profile.exception)
    });
    header.map(String::from).into_iter().chain(rows).collect()
}

/// Returns the values of `acquire.order` that are valid for the policy's backend.
fn valid_orders(policy: &LockPolicy) -> String {
    let is_valid = |order: &&str| {
        let mut document = serde_json::to_value(policy).unwrap();
        document["spec"]["acquire"]["order"] = (*order).into();
        validate(&document).is_ok()
    };

    let orders: Vec<_> = ["Fifo", "Any"].into_iter().filter(is_valid).collect();
    assert!(!orders.is_empty(), "no order is valid");
    orders.join(", ")
}

/// Validates the policies in the README and on each backend's page. The backend pages show only
/// `spec`, so the test adds the rest of the document.
#[test]
fn policies_in_the_docs_are_valid() {
    const POLICY_HEADER: &str = "apiVersion: pawl.dev/v1alpha1\nkind: LockPolicy\n";
    let pages = DEPLOYMENTS
        .into_iter()
        .filter(|(_, suffix, profile)| suffix.is_empty() && *profile != BackendProfile::MEMORY)
        .map(|(.., profile)| format!("docs/backends/{}.md", profile.name));

    for path in pages.chain(["README.md".to_owned()]) {
        let page = read_repo_file(&path);
        let policies: Vec<String> = page
            .split("```yaml\n")
            .skip(1)
            .filter_map(|rest| rest.split("```").next())
            .filter_map(|block| {
                if block.starts_with("spec:") {
                    Some(format!("{POLICY_HEADER}metadata: {{name: page}}\n{block}"))
                } else {
                    block.starts_with(POLICY_HEADER).then(|| block.to_owned())
                }
            })
            .collect();

        assert!(!policies.is_empty(), "{path} has no policy");
        for policy in policies {
            parse(&policy).unwrap_or_else(|error| panic!("{path}: {error}\n{policy}"));
        }
    }
}
