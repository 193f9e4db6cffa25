//! Excludes the lock API from the container's HTTP proxy.
//!
//! Most HTTP clients send every request to the proxy that is configured in their environment, even
//! requests for `127.0.0.1`, unless `NO_PROXY` lists the host. Such a request would never reach the
//! sidecar.

use pawl_crds::names::env;
use serde_json::{Value, json};

use super::pod::Container;

/// Both spellings of the variable are set, because clients differ in which one they read.
const SPELLINGS: [&str; 2] = ["NO_PROXY", "no_proxy"];
/// The variables that configure a proxy, in lower case.
const PROXIES: [&str; 3] = ["http_proxy", "https_proxy", "all_proxy"];

/// The changes that make a container's requests to the lock API bypass its proxy.
#[derive(Clone, PartialEq, Debug, Default)]
pub(super) struct Change {
    /// The index and the new value of each existing variable that has to be extended.
    pub(super) extended: Vec<(usize, String)>,
    /// The variables to add. They go after the existing ones, because their values may refer to
    /// those.
    pub(super) added: Vec<Value>,
    /// A warning for the user, if the container's proxy settings cannot be updated safely.
    pub(super) warning: Option<String>,
}

/// A `NO_PROXY` or `no_proxy` variable of a container.
struct List<'a> {
    index: usize,
    name: &'a str,
    /// `None` if the value comes from a ConfigMap, a Secret or a field.
    value: Option<&'a str>,
}

/// Computes the update that makes both `NO_PROXY` and `no_proxy` list the host of the lock API, as
/// well as every host that either of them lists already.
///
/// A container without proxy variables is left unchanged, because its image may define a list of
/// its own, which a new variable would replace. A list whose value the webhook cannot read is also
/// left unchanged, and a warning tells the user what to do.
///
/// The webhook cannot see the variables that `envFrom` imports. Warning about every import would
/// drown out the useful warnings, so it warns only if the container sets a proxy variable itself,
/// or if the name of the imported object contains `proxy`.
pub(super) fn change(container: Container<'_>, url: &str) -> Change {
    let host = host(container.variable(env::URL).unwrap_or(url));
    let lists = lists(container);
    let imports = container.imports();
    let names_proxy = !lists.is_empty() || container.env().iter().any(is_proxy);
    let lacking: Vec<&str> = SPELLINGS
        .into_iter()
        .filter(|name| !lists.iter().any(|list| list.name == *name))
        .collect();

    // Explicit variables take precedence over imported ones, so imports only matter if one of the
    // two spellings is missing.
    let is_imported = !lacking.is_empty()
        && (names_proxy && !imports.is_empty()
            || imports
                .iter()
                .any(|name| name.to_ascii_lowercase().contains("proxy")));
    if is_imported || lists.iter().any(|list| list.value.is_none()) {
        let at = container.path();
        return Change {
            warning: Some(format!(
                "{at}: its proxy settings come from other objects; add {host} to NO_PROXY and no_proxy there, or requests for locks go to the proxy"
            )),
            ..Change::default()
        };
    }
    if !names_proxy {
        return Change::default();
    }

    let mut union: Vec<&str> = Vec::new();
    let named = lists.iter().filter_map(|list| list.value);
    for entry in named.flat_map(entries).chain(entries(host)) {
        if !union.contains(&entry) {
            union.push(entry);
        }
    }
    let value = union.join(",");

    let is_full = |list: &List<'_>| {
        let there: Vec<&str> = list.value.into_iter().flat_map(entries).collect();
        union.iter().all(|entry| there.contains(entry))
    };
    let short = lists.iter().filter(|list| !is_full(list));

    Change {
        extended: short.map(|list| (list.index, value.clone())).collect(),
        added: lacking
            .iter()
            .map(|name| json!({"name": name, "value": value}))
            .collect(),
        warning: None,
    }
}

fn is_proxy(variable: &Value) -> bool {
    let name = variable["name"].as_str().unwrap_or_default();
    PROXIES.contains(&name.to_ascii_lowercase().as_str())
}

fn lists(container: Container<'_>) -> Vec<List<'_>> {
    let variables = container.env().iter().enumerate();
    variables
        .filter_map(|(index, variable)| {
            let name = variable["name"].as_str()?;
            let is_literal = variable["valueFrom"].is_null();
            SPELLINGS.contains(&name).then(|| List {
                index,
                name,
                value: is_literal.then(|| variable["value"].as_str().unwrap_or_default()),
            })
        })
        .collect()
}

fn entries(list: &str) -> impl Iterator<Item = &str> {
    list.split(',')
        .map(str::trim)
        .filter(|entry| !entry.is_empty())
}

/// Returns the host of a URL, without the brackets around an IPv6 address.
fn host(url: &str) -> &str {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let authority = rest.split('/').next().unwrap_or_default();

    let bracketed = authority
        .strip_prefix('[')
        .and_then(|rest| rest.split_once(']'));
    match bracketed {
        Some((host, _)) => host,
        None => authority.split(':').next().unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests;
