//! Parses the user's settings from the pod's annotations.

use std::collections::BTreeSet;

use pawl_crds::{
    Resources, is_policy_name,
    names::{
        DEFAULT_ADMIN_PORT, DEFAULT_PORT, MAX_POLICIES_PER_POD, MAX_POLICY_NAME,
        annotations::{
            ADMIN_PORT, BYPASS_MESH, CLI, IMAGE, INJECTED, POLICIES, POLICY_SUM, PORT, RESOURCES,
            SOCKET,
        },
    },
};
use serde_json::{Map, Value};

use super::{
    amounts,
    pod::Pod,
    refusal::{Refusal, shown},
};

/// The prefix of Pawl's annotations.
const PREFIX: &str = "pawl.dev/";
/// The annotations that users may set. [`parse`] relies on their order.
const KNOWN: [&str; 8] = [
    POLICIES,
    PORT,
    ADMIN_PORT,
    IMAGE,
    RESOURCES,
    SOCKET,
    CLI,
    BYPASS_MESH,
];
/// The annotations that the operator sets.
const OURS: [&str; 2] = [INJECTED, POLICY_SUM];
/// The maximum length of an image reference.
const MAX_IMAGE: usize = 512;

/// The sidecar settings that a pod's annotations specify.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct Settings {
    /// The names of the pod's policies, in the order given.
    pub(super) policies: Vec<String>,
    /// The port of the lock API.
    pub(super) port: u16,
    /// The port of the admin server.
    pub(super) admin_port: u16,
    /// The sidecar's image, if the pod overrides the default.
    pub(super) image: Option<String>,
    /// The sidecar's resources, if the pod overrides those of its policies and the default.
    pub(super) resources: Option<Resources>,
    /// Whether the API also listens on a Unix socket.
    pub(super) socket: bool,
    /// Whether the `pawl` binary is mounted into the application's containers.
    pub(super) cli: bool,
    /// Whether connections to the backends bypass service meshes. `None` selects the operator's
    /// default.
    pub(super) bypass_mesh: Option<bool>,
}

/// Parses the pod's annotations. An invalid annotation is reported in `refusals`, and its default
/// is used instead.
pub(super) fn read(pod: Pod<'_>, refusals: &mut Vec<Refusal>) -> Settings {
    let empty = Map::new();
    let annotations = pod.annotations().unwrap_or(&empty);
    refusals.extend(annotations.keys().filter_map(|name| unknown(name)));

    let mut get_string = |name| match annotations.get(name) {
        None | Some(Value::Null) => None,
        Some(Value::String(text)) => Some(text.trim()),
        Some(_) => {
            refusals.push(Refusal::new(name, "is not a string", "put it in quotes"));
            None
        }
    };
    let [
        policies,
        port,
        admin_port,
        image,
        resources,
        socket,
        cli,
        bypass,
    ] = KNOWN.map(&mut get_string);

    let settings = Settings {
        policies: valid(Some(names(policies)), refusals).unwrap_or_default(),
        port: valid(port.map(|text| number(PORT, text)), refusals).unwrap_or(DEFAULT_PORT),
        admin_port: valid(admin_port.map(|text| number(ADMIN_PORT, text)), refusals)
            .unwrap_or(DEFAULT_ADMIN_PORT),
        image: valid(image.map(reference), refusals),
        resources: valid(resources.map(amounts::read), refusals),
        socket: valid(socket.map(|text| yes_or_no(SOCKET, text)), refusals).unwrap_or(false),
        cli: valid(cli.map(|text| yes_or_no(CLI, text)), refusals).unwrap_or(false),
        bypass_mesh: valid(bypass.map(|text| yes_or_no(BYPASS_MESH, text)), refusals),
    };

    if settings.port == settings.admin_port {
        let problem = format!("{PORT} and {ADMIN_PORT} are both {}", settings.port);
        refusals.push(Refusal::new(ADMIN_PORT, problem, "use two different ports"));
    }

    settings
}

/// Returns the parsed value of an annotation. Returns `None` if the annotation is not set, or if it
/// is invalid, in which case the error is added to `refusals`.
fn valid<T>(parsed: Option<Result<T, Refusal>>, refusals: &mut Vec<Refusal>) -> Option<T> {
    parsed?.map_err(|refusal| refusals.push(refusal)).ok()
}

/// Returns a refusal if the annotation has Pawl's prefix but is not one that Pawl knows.
fn unknown(name: &str) -> Option<Refusal> {
    if !name.starts_with(PREFIX) || KNOWN.contains(&name) || OURS.contains(&name) {
        return None;
    }

    let remedy = format!("remove it, or use one of {}", KNOWN.join(", "));
    Some(Refusal::new(shown(name), "unknown annotation", remedy))
}

/// Parses a comma-separated list of distinct policy names.
fn names(text: Option<&str>) -> Result<Vec<String>, Refusal> {
    let wrong = |problem: String| {
        let remedy = format!(
            "name 1 to {MAX_POLICIES_PER_POD} LockPolicies of the pod's namespace, separated by commas"
        );
        Err(Refusal::new(POLICIES, problem, remedy))
    };

    let Some(text) = text else {
        return wrong("is missing".to_owned());
    };
    if text.is_empty() {
        return wrong("names no policy".to_owned());
    }
    let names: Vec<&str> = text.split(',').map(str::trim).collect();
    if names.len() > MAX_POLICIES_PER_POD {
        return wrong(format!("names {} policies", names.len()));
    }

    let mut seen = BTreeSet::new();
    for name in &names {
        if name.is_empty() {
            return wrong("has an empty name".to_owned());
        }
        if !is_policy_name(name) {
            return wrong(format!(
                "{} is not a policy name (1 to {MAX_POLICY_NAME} of a-z, 0-9 and -)",
                shown(name)
            ));
        }
        if !seen.insert(*name) {
            return wrong(format!("names {} twice", shown(name)));
        }
    }

    Ok(names.into_iter().map(str::to_owned).collect())
}

/// Parses the value of the annotation `name` as an unprivileged port.
fn number(name: &str, text: &str) -> Result<u16, Refusal> {
    let digits = text.bytes().all(|byte| byte.is_ascii_digit());
    match text.parse::<u16>() {
        Ok(port) if digits && port >= 1024 => Ok(port),
        _ => Err(Refusal::new(
            name,
            format!("{} is not a usable port", shown(text)),
            "use a number from 1024 to 65535",
        )),
    }
}

fn yes_or_no(name: &str, text: &str) -> Result<bool, Refusal> {
    match text {
        "true" => Ok(true),
        "false" => Ok(false),
        _ => Err(Refusal::new(
            name,
            format!("{} is neither true nor false", shown(text)),
            r#"use "true" or "false""#,
        )),
    }
}

/// Returns whether the string looks like an image reference.
///
/// The API server accepts any string, and only the kubelet checks the grammar. This check catches
/// the common mistakes earlier: an empty value, spaces, an unexpanded template, or a URL.
pub fn is_image(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-/:@[]".contains(&byte);
    (1..=MAX_IMAGE).contains(&text.len()) && text.bytes().all(is_allowed) && !text.contains("//")
}

fn reference(text: &str) -> Result<String, Refusal> {
    if is_image(text) {
        return Ok(text.to_owned());
    }

    Err(Refusal::new(
        IMAGE,
        format!("{} is not an image reference", shown(text)),
        "use one such as registry.example.org/pawl-sidecar:1.0.0, or remove the annotation",
    ))
}

#[cfg(test)]
mod tests;
