//! Decides what to add to a pod.

use std::sync::Arc;

use futures::future::{join, join_all};
use json_patch::{
    AddOperation, MoveOperation, Patch, PatchOperation, ReplaceOperation, jsonptr::PointerBuf,
};
use pawl_crds::{
    Auth, BackendKind, Chosen, LockPolicy,
    names::{
        annotations::{BYPASS_MESH, INJECTED, POLICIES},
        env,
    },
};
use serde_json::{Value, json};

use super::{
    Annotations, Config, amounts,
    annotations::{self, Settings},
    cli, conflicts,
    container::{self, Additions, Needs},
    mesh::{self, Exempt},
    no_proxy,
    pod::{Container, LISTS, Pod},
    refusal::{Refusal, shown},
    volumes,
};

/// The outcome for an accepted pod.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct Mutation {
    /// Additions, extended lists, and possibly a move of Pawl's own container. Empty if the pod needs no change.
    pub(super) patch: Patch,
    /// Warnings for the user, one sentence each.
    pub(super) warnings: Vec<String>,
}

/// Decides about a pod that requests a sidecar.
///
/// # Errors
/// All reasons to refuse the pod, at least one.
pub(super) async fn mutate(
    config: &Config,
    namespace: &str,
    pod: &Value,
) -> Result<Mutation, Vec<Refusal>> {
    let pod = Pod::try_new(pod).map_err(|refusal| vec![refusal])?;
    let mut refusals = Vec::new();
    let settings = annotations::read(pod, &mut refusals);
    let sidecar = pod.sidecar();
    refusals.extend(conflicts::find(pod, &settings, sidecar.is_some()));
    if !refusals.is_empty() {
        return Err(refusals);
    }
    if let Some(sidecar) = sidecar {
        return Ok(complete(pod, sidecar, &settings));
    }
    let policies = find(config, namespace, &settings.policies);
    let (policies, inherited) = join(policies, config.policies.annotations(namespace)).await;
    Ok(inject(
        config,
        pod,
        &settings,
        &policies?,
        inherited.as_ref(),
    ))
}

/// Adds the sidecar. `inherited` are the annotations of the pod's namespace.
fn inject(
    config: &Config,
    pod: Pod<'_>,
    settings: &Settings,
    policies: &[Arc<LockPolicy>],
    inherited: Option<&Annotations>,
) -> Mutation {
    let mut builder = PatchBuilder::default();
    let mut warnings = warnings(pod);
    let secrets = volumes::secrets(policies);
    let backend = |policy: &Arc<LockPolicy>| policy.spec.backend.chosen().map(Chosen::kind);
    let needs = Needs {
        token: policies.iter().any(|p| p.spec.sidecar.auth == Auth::Token),
        socket: settings.socket,
        cli: settings.cli,
        secrets: secrets.is_some(),
        api_access: policies
            .iter()
            .any(|policy| backend(policy) == Some(BackendKind::Kubernetes)),
    };
    warnings.extend(builder.for_application(pod, &Additions::new(settings.port, needs)));
    let defaults = &config.defaults;
    let resources = amounts::choose(settings.resources.as_ref(), policies, &defaults.resources);
    let sidecar = container::sidecar(config, settings, needs, &resources);
    warnings.extend(amounts::lost_guarantee(pod, &resources));
    let place = mesh::place(pod);
    let existing = &pod.spec()[LISTS[0]];
    builder.at(place, &["spec", LISTS[0]], existing, vec![sidecar]);
    warnings.extend(mesh::proxy_behind(pod, place).map(|proxy| proxy.warning()));
    let exempt = exempt(settings, defaults.bypass_mesh, policies);
    if exempt.outbound.contains(&mesh::HTTPS) {
        warnings.push(format!(
            "{BYPASS_MESH}: all connections of the pod to port {} bypass the mesh, because a backend uses it",
            mesh::HTTPS
        ));
    }
    for (name, list) in mesh::lists(pod, &exempt, &defaults.mesh_ports, inherited) {
        let existing = pod.annotations().and_then(|all| all.get(name));
        builder.set(&["metadata", "annotations", name], existing, list.into());
    }
    let volumes = [
        Some(volumes::policies(&settings.policies)),
        secrets,
        needs.token.then(|| volumes::in_memory(volumes::TOKEN)),
        needs.socket.then(|| volumes::in_memory(volumes::SOCKET)),
        needs.cli.then(cli::volume),
        needs.api_access.then(volumes::api_access),
    ];
    let volumes = volumes.into_iter().flatten().collect();
    builder.last(&["spec", "volumes"], &pod.spec()["volumes"], volumes);
    let existing = &pod.spec()["imagePullSecrets"];
    let lacking = pull_secrets(existing, &defaults.pull_secrets);
    builder.last(&["spec", "imagePullSecrets"], existing, lacking);
    // The pod has annotations, because it names its policies.
    let version = config.version.as_str();
    builder.add(&["metadata", "annotations", INJECTED], version.into());
    let patch = Patch(builder.0);
    Mutation { patch, warnings }
}

/// Completes a pod that has its sidecar, after other webhooks have added containers.
fn complete(pod: Pod<'_>, sidecar: Container<'_>, settings: &Settings) -> Mutation {
    let mut builder = PatchBuilder::default();
    let mut warnings = warnings(pod);
    // The existing volumes decide, not the current policies, because volumes cannot be added later.
    warnings.extend(builder.for_application(pod, &as_made(pod, sidecar, settings)));
    match mesh::proxy_behind(pod, sidecar.index + 1) {
        Some(proxy) if proxy.between.is_empty() => builder.move_sidecar(sidecar, proxy.index),
        Some(proxy) => warnings.push(proxy.warning()),
        None => {}
    }
    let patch = Patch(builder.0);
    Mutation { patch, warnings }
}

/// The Secrets for the sidecar's image that are not among the existing ones.
fn pull_secrets(existing: &Value, names: &[String]) -> Vec<Value> {
    let is_there = |name: &&String| {
        let mut existing = existing.as_array().into_iter().flatten();
        existing.any(|secret| secret["name"] == **name)
    };
    let lacking = names.iter().filter(|name| !is_there(name));
    lacking.map(|name| json!({"name": name})).collect()
}

/// Clients without a certificate of the mesh use the admin port: the operator and Prometheus.
fn exempt(settings: &Settings, default: bool, policies: &[Arc<LockPolicy>]) -> Exempt {
    let backends = policies
        .iter()
        .flat_map(|policy| mesh::backend_ports(policy));
    let is_bypassed = settings.bypass_mesh.unwrap_or(default);
    Exempt {
        inbound: [settings.admin_port].into(),
        outbound: backends.filter(|_| is_bypassed).collect(),
    }
}

/// Returns all policies, or a refusal for each missing one, because the volumes that it needs could not be mounted
/// later. Controllers such as a ReplicaSet retry soon.
async fn find(
    config: &Config,
    namespace: &str,
    names: &[String],
) -> Result<Vec<Arc<LockPolicy>>, Vec<Refusal>> {
    let find = |name| config.policies.find(namespace, name);
    let found = join_all(names.iter().map(String::as_str).map(find)).await;
    if found.iter().all(Option::is_some) {
        return Ok(found.into_iter().flatten().collect());
    }
    let missing = names.iter().zip(found).filter(|(_, found)| found.is_none());
    let refusals = missing.map(|(name, _)| {
        let name = shown(name);
        let problem = format!("there is no valid LockPolicy {name} in namespace {namespace}");
        let remedy = "create it first, because its volumes are mounted when the pod is created";
        Refusal::new(POLICIES, problem, remedy)
    });
    Err(refusals.collect())
}

fn as_made(pod: Pod<'_>, sidecar: Container<'_>, settings: &Settings) -> Additions {
    let has = |volume: volumes::Volume| pod.volumes().iter().any(|v| v["name"] == volume.0);
    let needs = Needs {
        token: sidecar.variable(env::TOKEN_FILE).is_some() && has(volumes::TOKEN),
        socket: sidecar.variable(env::SOCKET).is_some() && has(volumes::SOCKET),
        cli: sidecar.variable(env::COPY_CLI).is_some() && has(volumes::CLI),
        ..Needs::default()
    };
    let listen = sidecar.variable(env::LISTEN);
    let port = listen.and_then(|address| address.rsplit(':').next()?.parse().ok());
    Additions::new(port.unwrap_or(settings.port), needs)
}

fn warnings(pod: Pod<'_>) -> Vec<String> {
    ["shareProcessNamespace", "hostPID"]
        .into_iter()
        .filter(|field| pod.spec()[*field] == true)
        .map(|field| {
            format!("spec.{field}: other processes may read the sidecar's files, including its secrets, through /proc")
        })
        .collect()
}

/// Builds the operations of a patch.
#[derive(Default)]
struct PatchBuilder(Vec<PatchOperation>);

impl PatchBuilder {
    fn add(&mut self, path: &[&str], value: Value) {
        let path = PointerBuf::from_tokens(path.iter().copied());
        self.0
            .push(PatchOperation::Add(AddOperation { path, value }));
    }

    /// Sets a member, or replaces the existing value.
    fn set(&mut self, path: &[&str], existing: Option<&Value>, value: Value) {
        if existing.is_none() {
            return self.add(path, value);
        }
        let path = PointerBuf::from_tokens(path.iter().copied());
        let replace = ReplaceOperation { path, value };
        self.0.push(PatchOperation::Replace(replace));
    }

    /// Moves Pawl's container behind the one at `index`.
    fn move_sidecar(&mut self, sidecar: Container<'_>, index: usize) {
        let at = |index: usize| PointerBuf::from_tokens(["spec", LISTS[0], &index.to_string()]);
        let (from, path) = (at(sidecar.index), at(index));
        self.0
            .push(PatchOperation::Move(MoveOperation { from, path }));
    }

    /// Inserts items before the one at `index`, in their order.
    fn at(&mut self, index: usize, list: &[&str], existing: &Value, items: Vec<Value>) {
        if existing.is_array() {
            let index = index.to_string();
            let at = [list, &[index.as_str()]].concat();
            for item in items.into_iter().rev() {
                self.add(&at, item);
            }
        } else if !items.is_empty() {
            self.add(list, Value::Array(items));
        }
    }

    /// Appends items to the existing ones.
    fn last(&mut self, list: &[&str], existing: &Value, items: Vec<Value>) {
        if existing.is_array() {
            let at = [list, &["-"]].concat();
            for item in items {
                self.add(&at, item);
            }
        } else if !items.is_empty() {
            self.add(list, Value::Array(items));
        }
    }

    /// Adds the missing variables and mounts to containers, and returns warnings. Runs before the sidecar is inserted,
    /// because that shifts the init containers.
    fn for_application(&mut self, pod: Pod<'_>, additions: &Additions) -> Vec<String> {
        let mut warnings = Vec::new();
        let is_application =
            |one: &Container<'_>| !one.is_named_as_ours() && !mesh::is_of_mesh(*one);
        for container in pod.containers().filter(is_application) {
            let index = container.index.to_string();
            let at = |field| ["spec", container.list, &index, field];
            let change = no_proxy::change(container, additions.url());
            warnings.extend(change.warning);
            // Uses indexes, so it runs before anything is inserted.
            for (place, list) in change.extended {
                let existing = container.env()[place].get("value");
                let place = place.to_string();
                let value = [&at("env")[..], &[place.as_str(), "value"]].concat();
                self.set(&value, existing, list.into());
            }
            self.last(&at("env"), &container.value["env"], change.added);
            let has = |name: &str| container.env().iter().any(|v| v["name"] == name);
            let lacking = additions.variables.iter().filter(|(name, _)| !has(name));
            // Inserted first, so that the user's own variables can refer to them: $(PAWL_URL).
            let variables = lacking.map(|(name, value)| json!({"name": name, "value": value}));
            self.at(0, &at("env"), &container.value["env"], variables.collect());
            let has = |path: &str| container.mounts().iter().any(|m| m["mountPath"] == path);
            let lacking = additions.volumes.iter().filter(|volume| !has(volume.1));
            let program = cli::lacking_mount(pod, container).filter(|_| additions.cli);
            let mounts = lacking.map(|volume| volume.mount(true)).chain(program);
            let existing = &container.value["volumeMounts"];
            self.last(&at("volumeMounts"), existing, mounts.collect());
        }
        warnings
    }
}

#[cfg(test)]
mod tests;
