//! Validates a pod and computes the JSON patch that injects the sidecar.

use std::sync::Arc;

use json_patch::{
    AddOperation, MoveOperation, Patch, PatchOperation, RemoveOperation, ReplaceOperation,
    jsonptr::PointerBuf,
};
use pawl_crds::{
    AuthMode, BackendKind, LockPolicy, SelectedBackend, SidecarResources,
    names::{
        annotations::{BYPASS_MESH, IMAGE, INJECTED},
        env,
        labels::LEADING,
    },
};
use serde_json::{Value, json};

use super::{
    Annotations, WebhookConfig,
    annotations::{self, PodSettings},
    cli, conflicts,
    container::{self, ApplicationAdditions, RequiredVolumes},
    leader,
    mesh::{self, ExcludedPorts},
    no_proxy,
    pod::{INIT_CONTAINERS, RawContainer, RawPod},
    pod_resources, qos,
    references::ReferencedObjects,
    refusal::PodRefusal,
    resources, volumes,
};

/// The patch and the warnings for a pod that is admitted.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct PodMutation {
    /// Adds fields, extends lists, and possibly moves the sidecar or removes the leader's label. It
    /// is empty if the pod needs no change.
    pub(super) patch: Patch,
    /// Warnings for the user, one sentence each.
    pub(super) warnings: Vec<String>,
}

/// Computes the mutation for a pod that requests a sidecar.
///
/// # Errors
/// Returns every reason to refuse the pod. The list is never empty.
pub(super) fn mutate(
    config: &WebhookConfig,
    namespace: &str,
    pod: &Value,
    objects: &ReferencedObjects,
) -> Result<PodMutation, Vec<PodRefusal>> {
    let pod = RawPod::try_new(pod).map_err(|refusal| vec![refusal])?;

    let mut refusals = Vec::new();
    let settings = annotations::parse(pod, &mut refusals);
    let sidecar = pod.sidecar();
    refusals.extend(conflicts::find(pod, &settings, sidecar.is_some()));
    if settings.image.is_some() && !config.defaults.allows_image_annotation {
        refusals.push(PodRefusal::new(
            IMAGE,
            "is not allowed, because that image would get the Secrets of the pod's policies",
            "remove it, or ask the cluster administrator to set sidecar.allowImageAnnotation in \
             the chart",
        ));
    }
    if !refusals.is_empty() {
        return Err(refusals);
    }

    if let Some(sidecar) = sidecar {
        return Ok(update_injected_pod(pod, sidecar, &settings));
    }

    let policies = objects.policies(namespace, &settings.policies)?;
    if let Some(key) = &settings.leader {
        leader::check_policy(key, &policies).map_err(|refusal| vec![refusal])?;
    }

    let namespace_annotations = objects.namespace_annotations.as_ref();
    Ok(inject(
        config,
        pod,
        &settings,
        &policies,
        namespace_annotations,
    ))
}

/// Injects the sidecar into a pod that has none yet. `namespace_annotations` is `None` if the
/// annotations of the pod's namespace could not be read.
fn inject(
    config: &WebhookConfig,
    pod: RawPod<'_>,
    settings: &PodSettings,
    policies: &[Arc<LockPolicy>],
    namespace_annotations: Option<&Annotations>,
) -> PodMutation {
    let mut builder = PatchBuilder::for_new_pod(pod);
    let mut warnings = shared_process_warnings(pod);
    warnings.extend(settings.leader.as_ref().and_then(leader::list_warning));

    let secrets = volumes::secrets(policies);
    let backend_kind =
        |policy: &Arc<LockPolicy>| policy.spec.backend.selected().map(SelectedBackend::kind);
    let required = RequiredVolumes {
        token: policies
            .iter()
            .any(|p| p.spec.sidecar.auth == AuthMode::Token),
        socket: settings.socket,
        cli: settings.cli,
        secrets: secrets.is_some(),
        api_access: policies
            .iter()
            .any(|policy| backend_kind(policy) == Some(BackendKind::Kubernetes)),
    };
    warnings.extend(
        builder
            .patch_application_containers(pod, &ApplicationAdditions::new(settings.port, required)),
    );

    let defaults = &config.defaults;
    let mut resources =
        resources::choose(settings.resources.as_ref(), policies, &defaults.resources);
    warnings.extend(builder.make_room(pod, &mut resources));
    let sidecar = container::build_sidecar(config, settings, required, &resources);

    let sidecar_index = mesh::sidecar_index(pod);
    let existing = &pod.spec()[INIT_CONTAINERS];
    builder.insert(
        sidecar_index,
        &["spec", INIT_CONTAINERS],
        existing,
        vec![sidecar],
    );
    warnings.extend(mesh::find_later_proxy(pod, sidecar_index).map(|proxy| proxy.warning()));

    let excluded = excluded_ports(settings, defaults.bypass_mesh, policies);
    if excluded.outbound.contains(&mesh::HTTPS_PORT) {
        warnings.push(format!(
            "{BYPASS_MESH}: all of the pod's connections to port {} will bypass the mesh, because \
             a backend uses that port",
            mesh::HTTPS_PORT
        ));
    }
    let mesh_ports = defaults.excluded_mesh_ports();
    for (name, list) in mesh::port_list_updates(pod, &excluded, &mesh_ports, namespace_annotations)
    {
        let existing = pod.annotations().and_then(|all| all.get(name));
        builder.set(&["metadata", "annotations", name], existing, list.into());
    }

    let volumes = [
        Some(volumes::policies(&settings.policies)),
        secrets,
        required.token.then(|| volumes::in_memory(volumes::TOKEN)),
        required.socket.then(|| volumes::in_memory(volumes::SOCKET)),
        required.cli.then(cli::volume),
        required.api_access.then(volumes::api_access),
    ];
    let volumes = volumes.into_iter().flatten().collect();
    builder.append(&["spec", "volumes"], &pod.spec()["volumes"], volumes);

    let existing = &pod.spec()["imagePullSecrets"];
    let missing_secrets = missing_pull_secrets(existing, &defaults.pull_secrets);
    builder.append(&["spec", "imagePullSecrets"], existing, missing_secrets);

    // The `annotations` object always exists, because the pod names its policies there.
    let version = config.version.as_str();
    builder.add(&["metadata", "annotations", INJECTED], version.into());

    let patch = builder.build();
    warnings.extend(qos::warning(pod, &patch));
    PodMutation { patch, warnings }
}

/// Updates a pod that already has its sidecar, to cover containers that other webhooks have added
/// since.
fn update_injected_pod(
    pod: RawPod<'_>,
    sidecar: RawContainer<'_>,
    settings: &PodSettings,
) -> PodMutation {
    let mut builder = PatchBuilder::for_new_pod(pod);
    let mut warnings = shared_process_warnings(pod);

    // The additions follow the pod's existing volumes instead of the current policies, because
    // volumes cannot be added later.
    warnings.extend(
        builder.patch_application_containers(pod, &existing_additions(pod, sidecar, settings)),
    );

    match mesh::find_later_proxy(pod, sidecar.index + 1) {
        Some(proxy) if proxy.containers_between.is_empty() => {
            builder.move_sidecar(sidecar, proxy.index);
        }
        Some(proxy) => warnings.push(proxy.warning()),
        None => {}
    }

    let patch = builder.build();
    PodMutation { patch, warnings }
}

/// Returns an `imagePullSecrets` entry for each of `names` that `existing` does not list yet.
fn missing_pull_secrets(existing: &Value, names: &[String]) -> Vec<Value> {
    let is_listed = |name: &&String| {
        let mut existing = existing.as_array().into_iter().flatten();
        existing.any(|secret| secret["name"] == **name)
    };
    let missing_secrets = names.iter().filter(|name| !is_listed(name));
    missing_secrets.map(|name| json!({"name": name})).collect()
}

/// Returns the ports that must bypass the mesh. The admin port always does, because its clients,
/// the operator and Prometheus, have no mesh certificate.
fn excluded_ports(
    settings: &PodSettings,
    bypass_by_default: bool,
    policies: &[Arc<LockPolicy>],
) -> ExcludedPorts {
    let backends = policies
        .iter()
        .flat_map(|policy| mesh::backend_ports(policy));
    let is_bypassed = settings.bypass_mesh.unwrap_or(bypass_by_default);

    ExcludedPorts {
        inbound: [settings.admin_port].into(),
        outbound: backends.filter(|_| is_bypassed).collect(),
    }
}

/// Reconstructs the application's additions from a sidecar that was injected earlier.
fn existing_additions(
    pod: RawPod<'_>,
    sidecar: RawContainer<'_>,
    settings: &PodSettings,
) -> ApplicationAdditions {
    let has_volume =
        |volume: volumes::SidecarVolume| pod.volumes().iter().any(|v| v["name"] == volume.name);
    let required = RequiredVolumes {
        token: sidecar.env_value(env::TOKEN_FILE).is_some() && has_volume(volumes::TOKEN),
        socket: sidecar.env_value(env::SOCKET).is_some() && has_volume(volumes::SOCKET),
        cli: sidecar.env_value(env::COPY_CLI).is_some() && has_volume(volumes::CLI),
        ..RequiredVolumes::default()
    };

    let listen = sidecar.env_value(env::LISTEN);
    let port = listen.and_then(|address| address.rsplit(':').next()?.parse().ok());
    ApplicationAdditions::new(port.unwrap_or(settings.port), required)
}

/// Returns a warning for each setting that makes the sidecar's process visible to other containers
/// or to the node.
fn shared_process_warnings(pod: RawPod<'_>) -> Vec<String> {
    ["shareProcessNamespace", "hostPID"]
        .into_iter()
        .filter(|field| pod.spec()[*field] == true)
        .map(|field| {
            format!("spec.{field}: other processes may read the sidecar's files, including its secrets, through /proc")
        })
        .collect()
}

/// Builds the operations of a patch.
struct PatchBuilder {
    operations: Vec<PatchOperation>,
}

impl PatchBuilder {
    /// Starts the patch by removing the leader's label. A new pod holds no lock, even if it is a
    /// copy of the leader.
    fn for_new_pod(pod: RawPod<'_>) -> Self {
        let mut operations = Vec::new();
        if pod.has_label(LEADING) {
            let path = PointerBuf::from_tokens(["metadata", "labels", LEADING]);
            operations.push(PatchOperation::Remove(RemoveOperation { path }));
        }
        Self { operations }
    }

    fn build(self) -> Patch {
        Patch(self.operations)
    }

    fn add(&mut self, path: &[&str], value: Value) {
        let path = PointerBuf::from_tokens(path.iter().copied());
        self.operations
            .push(PatchOperation::Add(AddOperation { path, value }));
    }

    /// Adds an object member, or replaces its value if it already exists.
    fn set(&mut self, path: &[&str], existing: Option<&Value>, value: Value) {
        if existing.is_none() {
            return self.add(path, value);
        }

        let path = PointerBuf::from_tokens(path.iter().copied());
        let replace = ReplaceOperation { path, value };
        self.operations.push(PatchOperation::Replace(replace));
    }

    /// Moves the sidecar directly after the later init container that is currently at `index`.
    fn move_sidecar(&mut self, sidecar: RawContainer<'_>, index: usize) {
        let pointer =
            |index: usize| PointerBuf::from_tokens(["spec", INIT_CONTAINERS, &index.to_string()]);
        let from = pointer(sidecar.index);
        let path = pointer(index);

        self.operations
            .push(PatchOperation::Move(MoveOperation { from, path }));
    }

    /// Inserts `items` at `index` into the list at the path `list`, preserving their order.
    /// `existing` is the list's current value. Creates the list if it does not exist.
    fn insert(&mut self, index: usize, list: &[&str], existing: &Value, items: Vec<Value>) {
        if existing.is_array() {
            let index = index.to_string();
            let path = [list, &[index.as_str()]].concat();
            for item in items.into_iter().rev() {
                self.add(&path, item);
            }
        } else if !items.is_empty() {
            self.add(list, Value::Array(items));
        }
    }

    /// Like [`Self::insert`], but adds `items` at the end of the list.
    fn append(&mut self, list: &[&str], existing: &Value, items: Vec<Value>) {
        if existing.is_array() {
            let path = [list, &["-"]].concat();
            for item in items {
                self.add(&path, item);
            }
        } else if !items.is_empty() {
            self.add(list, Value::Array(items));
        }
    }

    /// Fits the sidecar into the pod's own resources, if it has any, and returns warnings.
    fn make_room(&mut self, pod: RawPod<'_>, sidecar: &mut SidecarResources) -> Vec<String> {
        let room = pod_resources::make_room(pod, sidecar);
        if let Some(requests) = room.requests {
            let existing = pod.spec()["resources"].get("requests");
            self.set(
                &["spec", "resources", "requests"],
                existing,
                requests.into(),
            );
        }
        room.warnings
    }

    /// Adds the missing variables and mounts to the application's containers, and returns warnings.
    ///
    /// This must be called before the sidecar is inserted, because that shifts the indexes of the
    /// init containers.
    fn patch_application_containers(
        &mut self,
        pod: RawPod<'_>,
        additions: &ApplicationAdditions,
    ) -> Vec<String> {
        let mut warnings = Vec::new();
        let is_application = |container: &RawContainer<'_>| {
            !container.has_sidecar_name() && !mesh::belongs_to_mesh(*container)
        };

        for container in pod.containers().filter(is_application) {
            let index = container.index.to_string();
            let path = |field| ["spec", container.list, &index, field];

            // The `NO_PROXY` update refers to variables by index, so it comes before any insertion.
            let update = no_proxy::plan_update(container, additions.url());
            warnings.extend(update.warning);
            for (position, list) in update.extended {
                let existing = container.env()[position].get("value");
                let position = position.to_string();
                let value_path = [&path("env")[..], &[position.as_str(), "value"]].concat();
                self.set(&value_path, existing, list.into());
            }
            self.append(&path("env"), &container.value["env"], update.added);

            // Pawl's variables go first, so that the user's own can refer to them, as in
            // `$(PAWL_URL)`.
            let has_variable = |name: &str| container.env().iter().any(|v| v["name"] == name);
            let missing = additions
                .variables
                .iter()
                .filter(|(name, _)| !has_variable(name));
            let variables = missing.map(|(name, value)| json!({"name": name, "value": value}));
            self.insert(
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
            let cli_mount = cli::missing_mount(pod, container).filter(|_| additions.cli);
            let mounts = missing
                .map(|volume| volume.read_only_mount())
                .chain(cli_mount);
            let existing = &container.value["volumeMounts"];
            self.append(&path("volumeMounts"), existing, mounts.collect());
        }

        warnings
    }
}

#[cfg(test)]
mod tests;
