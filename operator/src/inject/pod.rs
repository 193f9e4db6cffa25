//! Read-only views of a pod and its containers as raw JSON.

use serde_json::{Map, Value};

use pawl_crds::names::{SIDECAR_CONTAINER, annotations, labels};

use super::refusal::Refusal;

/// The field of a pod's spec that lists its init containers.
pub(super) const INIT_CONTAINERS: &str = "initContainers";
/// The fields of a pod's spec that list containers, in the order in which those start.
pub(super) const LISTS: [&str; 2] = [INIT_CONTAINERS, "containers"];

/// A pod whose structure has been validated: every object or list that the webhook reads either has
/// the expected JSON type or is absent.
#[derive(Clone, Copy)]
pub(super) struct Pod<'a>(&'a Value);

/// A container and its position in the pod.
#[derive(Clone, Copy)]
pub(super) struct Container<'a> {
    /// The list that contains it: `initContainers` or `containers`.
    pub(super) list: &'static str,
    /// The index in that list.
    pub(super) index: usize,
    /// The container's JSON object.
    pub(super) value: &'a Value,
}

impl<'a> Pod<'a> {
    /// Validates the structure of the pod.
    ///
    /// # Errors
    /// Returns a refusal that names the first field with an unexpected type.
    pub(super) fn try_new(value: &'a Value) -> Result<Self, Refusal> {
        let type_error =
            |path: String, expected| Refusal::new(path, format!("is not {expected}"), "send a pod");
        let check_object = |path: &str, value: &Value| {
            if value.is_object() || value.is_null() {
                Ok(())
            } else {
                Err(type_error(path.to_owned(), "an object"))
            }
        };
        let check_list = |path: String, list: &Value| match list {
            Value::Null => Ok(()),
            Value::Array(items) if items.iter().all(Value::is_object) => Ok(()),
            _ => Err(type_error(path, "a list of objects")),
        };

        if !value["spec"].is_object() {
            return Err(type_error("spec".to_owned(), "an object"));
        }
        check_object("metadata", &value["metadata"])?;
        check_object("metadata.labels", &value["metadata"]["labels"])?;
        check_object("metadata.annotations", &value["metadata"]["annotations"])?;

        for list in ["volumes", "imagePullSecrets"] {
            check_list(format!("spec.{list}"), &value["spec"][list])?;
        }
        for list in LISTS {
            check_list(format!("spec.{list}"), &value["spec"][list])?;
            for (index, container) in items(&value["spec"][list]).iter().enumerate() {
                for field in ["env", "envFrom", "ports", "volumeMounts"] {
                    let path = format!("spec.{list}[{index}].{field}");
                    check_list(path, &container[field])?;
                }
            }
        }

        Ok(Self(value))
    }

    pub(super) fn spec(self) -> &'a Value {
        &self.0["spec"]
    }

    pub(super) fn annotations(self) -> Option<&'a Map<String, Value>> {
        self.0["metadata"]["annotations"].as_object()
    }

    pub(super) fn volumes(self) -> &'a [Value] {
        items(&self.spec()["volumes"])
    }

    /// Returns whether the pod has the label that requests a sidecar.
    pub(super) fn is_labelled(value: &Value) -> bool {
        value["metadata"]["labels"][labels::INJECT] == "true"
    }

    /// Returns all containers, including init containers and Pawl's sidecar.
    pub(super) fn containers(self) -> impl Iterator<Item = Container<'a>> {
        LISTS.into_iter().flat_map(move |list| self.of_list(list))
    }

    /// Returns the init containers in the order in which they start. Native sidecars stop in the
    /// reverse order.
    pub(super) fn init_containers(self) -> impl Iterator<Item = Container<'a>> {
        self.of_list(INIT_CONTAINERS)
    }

    fn of_list(self, list: &'static str) -> impl Iterator<Item = Container<'a>> {
        let containers = items(&self.spec()[list]).iter().enumerate();
        containers.map(move |(index, value)| Container { list, index, value })
    }

    /// Returns the sidecar that an earlier review injected, if there is one.
    pub(super) fn sidecar(self) -> Option<Container<'a>> {
        let is_marked_injected = self
            .annotations()
            .is_some_and(|all| all.get(annotations::INJECTED).is_some_and(Value::is_string));

        self.containers().find(|container| {
            is_marked_injected
                && container.is_named_as_ours()
                && container.list == INIT_CONTAINERS
                && container.value["restartPolicy"] == "Always"
        })
    }
}

impl<'a> Container<'a> {
    #[cfg(test)]
    pub(super) fn at(list: &'static str, index: usize, value: &'a Value) -> Self {
        Self { list, index, value }
    }

    pub(super) fn name(self) -> &'a str {
        self.value["name"].as_str().unwrap_or_default()
    }

    pub(super) fn is_named_as_ours(self) -> bool {
        self.name() == SIDECAR_CONTAINER
    }

    pub(super) fn env(self) -> &'a [Value] {
        items(&self.value["env"])
    }

    /// Returns the names of the ConfigMaps and Secrets from which `envFrom` imports variables.
    pub(super) fn imports(self) -> Vec<&'a str> {
        items(&self.value["envFrom"])
            .iter()
            .flat_map(|source| [&source["configMapRef"], &source["secretRef"]])
            .filter_map(|reference| reference["name"].as_str())
            .collect()
    }

    /// Returns the value of an environment variable, if the container sets it to a literal.
    pub(super) fn variable(self, name: &str) -> Option<&'a str> {
        let found = self.env().iter().find(|variable| variable["name"] == name);
        found?["value"].as_str()
    }

    pub(super) fn mounts(self) -> &'a [Value] {
        items(&self.value["volumeMounts"])
    }

    pub(super) fn ports(self) -> &'a [Value] {
        items(&self.value["ports"])
    }

    /// Returns the container's path for use in messages, such as `spec.containers[0]`.
    pub(super) fn path(self) -> String {
        format!("spec.{}[{}]", self.list, self.index)
    }
}

/// Returns the items of a JSON array, or an empty slice for any other value.
fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_field_of_the_wrong_type_is_named() {
        for (pod, expected_prefix) in [
            (json!({}), "spec: "),
            (json!({"spec": []}), "spec: "),
            (json!({"spec": {}, "metadata": 1}), "metadata: "),
            (
                json!({"spec": {}, "metadata": {"annotations": []}}),
                "metadata.annotations: ",
            ),
            (
                json!({"spec": {"initContainers": {}}}),
                "spec.initContainers: ",
            ),
            (json!({"spec": {"containers": [1]}}), "spec.containers: "),
            (
                json!({"spec": {"containers": [{"env": "x"}]}}),
                "spec.containers[0].env: ",
            ),
        ] {
            let refusal = Pod::try_new(&pod).err().unwrap().to_string();
            assert!(refusal.starts_with(expected_prefix), "{refusal}");
        }

        let pod = json!({"spec": {"initContainers": null, "volumes": []}, "metadata": null});
        assert!(Pod::try_new(&pod).is_ok());
    }
}
