//! Excludes the lock API from the container's HTTP proxy.
//!
//! Most HTTP clients send every request to the proxy that is configured in their environment, even
//! requests for `127.0.0.1`, unless `NO_PROXY` lists the host. Such a request would never reach the
//! sidecar.

use std::collections::BTreeSet;

use pawl_crds::names::env;
use pawl_lock::url::UrlParts;
use serde_json::{Value, json};

use super::pod::RawContainer;

/// Both spellings of the variable are set, because clients differ in which one they read.
const NO_PROXY_VARIABLES: [&str; 2] = ["NO_PROXY", "no_proxy"];
/// The variables that configure a proxy, in lower case.
const PROXY_VARIABLES: [&str; 3] = ["http_proxy", "https_proxy", "all_proxy"];
/// The maximum size of a container's lists together. The patch repeats them for each variable.
const MAX_LIST_BYTES: usize = 16 * 1024;

/// The changes that make a container's requests to the lock API bypass its proxy.
#[derive(Clone, PartialEq, Debug, Default)]
pub(super) struct NoProxyUpdate {
    /// The index and the new value of each existing variable that has to be extended.
    pub(super) extended: Vec<(usize, String)>,
    /// The variables to add. They go after the existing ones, because their values may refer to
    /// those.
    pub(super) added: Vec<Value>,
    /// A warning for the user, if the container's proxy settings cannot be updated safely.
    pub(super) warning: Option<String>,
}

/// A `NO_PROXY` or `no_proxy` variable of a container.
struct NoProxyList<'a> {
    index: usize,
    name: &'a str,
    /// `None` if the value comes from a ConfigMap, a Secret or a field.
    value: Option<&'a str>,
}

/// Computes the update that makes both `NO_PROXY` and `no_proxy` list the host of the lock API, as
/// well as every host that either of them lists already.
///
/// A container without proxy variables is left unchanged, because its image may define a list of
/// its own, which a new variable would replace. A list that the webhook cannot read, or that is too
/// long, is also left unchanged, and a warning tells the user what to do.
///
/// The webhook cannot see the variables that `envFrom` imports. Warning about every import would
/// drown out the useful warnings, so it warns only if the container sets a proxy variable itself,
/// or if the name of the imported object contains `proxy`.
pub(super) fn plan_update(container: RawContainer<'_>, url: &str) -> NoProxyUpdate {
    let (host, _) = UrlParts::split(container.env_value(env::URL).unwrap_or(url)).host_and_port();
    let lists = no_proxy_lists(container);
    let imports = container.env_from_sources();
    let has_proxy_settings = !lists.is_empty() || container.env().iter().any(is_proxy_variable);
    let missing: Vec<&str> = NO_PROXY_VARIABLES
        .into_iter()
        .filter(|name| !lists.iter().any(|list| list.name == *name))
        .collect();

    // Explicit variables take precedence over imported ones, so imports only matter if one of the
    // two spellings is missing.
    let has_suspicious_import = (has_proxy_settings && !imports.is_empty())
        || imports
            .iter()
            .any(|name| name.to_ascii_lowercase().contains("proxy"));
    let may_be_imported = !missing.is_empty() && has_suspicious_import;
    let warn = |problem: &str| NoProxyUpdate {
        warning: Some(format!(
            "{}: its proxy settings {problem}; add {host} to NO_PROXY and no_proxy where they are \
             defined, or lock requests will go through the proxy",
            container.field_path()
        )),
        ..NoProxyUpdate::default()
    };
    if may_be_imported || lists.iter().any(|list| list.value.is_none()) {
        return warn("come from other objects");
    }
    if !has_proxy_settings {
        return NoProxyUpdate::default();
    }

    let values = || lists.iter().filter_map(|list| list.value).chain([host]);
    let is_repeated = lists.len() + missing.len() > NO_PROXY_VARIABLES.len();
    if is_repeated || values().map(str::len).sum::<usize>() > MAX_LIST_BYTES {
        return warn("are duplicated or too long");
    }

    let mut union = BTreeSet::new();
    let entries = values().flat_map(split_entries);
    let entries: Vec<&str> = entries.filter(|entry| union.insert(*entry)).collect();
    let value = entries.join(",");

    let is_complete =
        |list: &NoProxyList<'_>| union == list.value.into_iter().flat_map(split_entries).collect();
    let incomplete = lists.iter().filter(|list| !is_complete(list));

    NoProxyUpdate {
        extended: incomplete.map(|list| (list.index, value.clone())).collect(),
        added: missing
            .iter()
            .map(|name| json!({"name": name, "value": value}))
            .collect(),
        warning: None,
    }
}

fn is_proxy_variable(variable: &Value) -> bool {
    let name = variable["name"].as_str().unwrap_or_default();
    PROXY_VARIABLES.contains(&name.to_ascii_lowercase().as_str())
}

fn no_proxy_lists(container: RawContainer<'_>) -> Vec<NoProxyList<'_>> {
    let variables = container.env().iter().enumerate();
    variables
        .filter_map(|(index, variable)| {
            let name = variable["name"].as_str()?;
            let is_literal = variable["valueFrom"].is_null();
            NO_PROXY_VARIABLES.contains(&name).then(|| NoProxyList {
                index,
                name,
                value: is_literal.then(|| variable["value"].as_str().unwrap_or_default()),
            })
        })
        .collect()
}

fn split_entries(list: &str) -> impl Iterator<Item = &str> {
    list.split(',')
        .map(str::trim)
        .filter(|entry| !entry.is_empty())
}

#[cfg(test)]
mod tests;
