//! Validates a pod and computes the JSON patch that injects the sidecar.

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
    pod::{Container, INIT_CONTAINERS, Pod},
    refusal::{Refusal, shown},
    volumes,
};

/// The patch and the warnings for a pod that is admitted.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct Mutation {
    /// Adds fields, extends lists, and possibly moves the sidecar. It is empty if the pod needs no
    /// change.
    pub(super) patch: Patch,
    /// Warnings for the user, one sentence each.
    pub(super) warnings: Vec<String>,
}

/// Computes the mutation for a pod that requests a sidecar.
///
/// # Errors
/// Returns every reason to refuse the pod. The list is never empty.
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

/// Injects the sidecar into a pod that has none yet. `inherited` holds the annotations of the pod's
/// namespace, if they are known.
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
    let existing = &pod.spec()[INIT_CONTAINERS];
    builder.at(place, &["spec", INIT_CONTAINERS], existing, vec![sidecar]);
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

    // The `annotations` object always exists, because the pod names its policies there.
    let version = config.version.as_str();
    builder.add(&["metadata", "annotations", INJECTED], version.into());

    let patch = Patch(builder.0);
    Mutation { patch, warnings }
}

/// Updates a pod that already has its sidecar, to cover containers that other webhooks have added
/// since.
fn complete(pod: Pod<'_>, sidecar: Container<'_>, settings: &Settings) -> Mutation {
    let mut builder = PatchBuilder::default();
    let mut warnings = warnings(pod);

    // The additions follow the pod's existing volumes instead of the current policies, because
    // volumes cannot be added later.
    warnings.extend(builder.for_application(pod, &as_made(pod, sidecar, settings)));

    match mesh::proxy_behind(pod, sidecar.index + 1) {
        Some(proxy) if proxy.between.is_empty() => builder.move_sidecar(sidecar, proxy.index),
        Some(proxy) => warnings.push(proxy.warning()),
        None => {}
    }

    let patch = Patch(builder.0);
    Mutation { patch, warnings }
}

/// Returns an `imagePullSecrets` entry for each of `names` that `existing` does not list yet.
fn pull_secrets(existing: &Value, names: &[String]) -> Vec<Value> {
    let is_there = |name: &&String| {
        let mut existing = existing.as_array().into_iter().flatten();
        existing.any(|secret| secret["name"] == **name)
    };
    let lacking = names.iter().filter(|name| !is_there(name));
    lacking.map(|name| json!({"name": name})).collect()
}

/// Returns the ports that must bypass the mesh. The admin port always does, because its clients,
/// the operator and Prometheus, have no mesh certificate.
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

/// Looks up all policies of a pod, or returns a refusal for each one that is missing.
///
/// The pod cannot be admitted without a policy, because the volumes that the policy needs could not
/// be mounted later. Controllers such as a ReplicaSet retry soon.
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

/// Reconstructs the application's additions from a sidecar that was injected earlier.
fn as_made(pod: Pod<'_>, sidecar: Container<'_>, settings: &Settings) -> Additions {
    let has = |volume: volumes::Volume| pod.volumes().iter().any(|v| v["name"] == volume.name);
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

/// Returns a warning for each setting that makes the sidecar's process visible to other containers
/// or to the node.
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

    /// Adds an object member, or replaces its value if it already exists.
    fn set(&mut self, path: &[&str], existing: Option<&Value>, value: Value) {
        if existing.is_none() {
            return self.add(path, value);
        }

        let path = PointerBuf::from_tokens(path.iter().copied());
        let replace = ReplaceOperation { path, value };
        self.0.push(PatchOperation::Replace(replace));
    }

    /// Moves the sidecar directly after the later init container that is currently at `index`.
    fn move_sidecar(&mut self, sidecar: Container<'_>, index: usize) {
        let pointer =
            |index: usize| PointerBuf::from_tokens(["spec", INIT_CONTAINERS, &index.to_string()]);
        let from = pointer(sidecar.index);
        let path = pointer(index);

        self.0
            .push(PatchOperation::Move(MoveOperation { from, path }));
    }

    /// Inserts `items` at `index`, preserving their order. Creates the list if it does not exist.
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

    /// Appends `items` to a list. Creates the list if it does not exist.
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

    /// Adds the missing variables and mounts to the application's containers, and returns warnings.
    ///
    /// This must be called before the sidecar is inserted, because that shifts the indexes of the
    /// init containers.
    fn for_application(&mut self, pod: Pod<'_>, additions: &Additions) -> Vec<String> {
        let mut warnings = Vec::new();
        let is_application = |container: &Container<'_>| {
            !container.is_named_as_ours() && !mesh::is_of_mesh(*container)
        };

        for container in pod.containers().filter(is_application) {
            let index = container.index.to_string();
            let path = |field| ["spec", container.list, &index, field];

            // The proxy update refers to variables by index, so it comes before any insertion.
            let update = no_proxy::change(container, additions.url());
            warnings.extend(update.warning);
            for (position, list) in update.extended {
                let existing = container.env()[position].get("value");
                let position = position.to_string();
                let value_path = [&path("env")[..], &[position.as_str(), "value"]].concat();
                self.set(&value_path, existing, list.into());
            }
            self.last(&path("env"), &container.value["env"], update.added);

            // Pawl's variables go first, so that the user's own can refer to them, as in
            // `$(PAWL_URL)`.
            let has_variable = |name: &str| container.env().iter().any(|v| v["name"] == name);
            let missing = additions
                .variables
                .iter()
                .filter(|(name, _)| !has_variable(name));
            let variables = missing.map(|(name, value)| json!({"name": name, "value": value}));
            self.at(
                0,
                &path("env"),
                &container.value["env"],
                variables.collect(),
            );

            let has_mount =
                |target: &str| container.mounts().iter().any(|m| m["mountPath"] == target);
            let missing = additions
                .volumes
                .iter()
                .filter(|volume| !has_mount(volume.mount_path));
            let cli_mount = cli::lacking_mount(pod, container).filter(|_| additions.cli);
            let mounts = missing.map(|volume| volume.mount(true)).chain(cli_mount);
            let existing = &container.value["volumeMounts"];
            self.last(&path("volumeMounts"), existing, mounts.collect());
        }

        warnings
    }
}

#[cfg(test)]
mod tests;
