//! Read access to a pod as raw JSON.

use serde_json::{Map, Value};

use pawl_crds::names::{SIDECAR_CONTAINER, annotations, labels};

use super::refusal::Refusal;

/// The pod's lists of containers, in the order in which they start.
pub(super) const LISTS: [&str; 2] = ["initContainers", "containers"];

/// A pod whose structure was checked: every field that is read here is an object, a list, or absent, as it should be.
#[derive(Clone, Copy)]
pub(super) struct Pod<'a>(&'a Value);

/// A container and its position.
#[derive(Clone, Copy)]
pub(super) struct Container<'a> {
    /// `initContainers` or `containers`.
    pub(super) list: &'static str,
    /// The index in that list.
    pub(super) index: usize,
    /// The container.
    pub(super) value: &'a Value,
}

impl<'a> Pod<'a> {
    /// Checks the structure of the pod.
    ///
    /// # Errors
    /// The field that has the wrong type.
    pub(super) fn try_new(value: &'a Value) -> Result<Self, Refusal> {
        let wrong = |at: String, what| Refusal::new(at, format!("is not {what}"), "send a pod");
        let object = |at: &str, value: &Value| {
            if value.is_object() || value.is_null() {
                Ok(())
            } else {
                Err(wrong(at.to_owned(), "an object"))
            }
        };
        if !value["spec"].is_object() {
            return Err(wrong("spec".to_owned(), "an object"));
        }
        object("metadata", &value["metadata"])?;
        object("metadata.labels", &value["metadata"]["labels"])?;
        object("metadata.annotations", &value["metadata"]["annotations"])?;
        let objects = |at: String, list: &Value| match list {
            Value::Null => Ok(()),
            Value::Array(items) if items.iter().all(Value::is_object) => Ok(()),
            _ => Err(wrong(at, "a list of objects")),
        };
        for list in ["volumes", "imagePullSecrets"] {
            objects(format!("spec.{list}"), &value["spec"][list])?;
        }
        for list in LISTS {
            objects(format!("spec.{list}"), &value["spec"][list])?;
            for (index, container) in items(&value["spec"][list]).iter().enumerate() {
                for field in ["env", "envFrom", "ports", "volumeMounts"] {
                    let at = format!("spec.{list}[{index}].{field}");
                    objects(at, &container[field])?;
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

    /// Whether the pod's label requests a sidecar.
    pub(super) fn is_labelled(value: &Value) -> bool {
        value["metadata"]["labels"][labels::INJECT] == "true"
    }

    /// All containers, including Pawl's sidecar.
    pub(super) fn containers(self) -> impl Iterator<Item = Container<'a>> {
        LISTS.into_iter().flat_map(move |list| self.of_list(list))
    }

    /// The init containers, in the order in which they start; native sidecars end in the reverse order.
    pub(super) fn init_containers(self) -> impl Iterator<Item = Container<'a>> {
        self.of_list(LISTS[0])
    }

    fn of_list(self, list: &'static str) -> impl Iterator<Item = Container<'a>> {
        let containers = items(&self.spec()[list]).iter().enumerate();
        containers.map(move |(index, value)| Container { list, index, value })
    }

    /// The sidecar that an earlier review has added.
    pub(super) fn sidecar(self) -> Option<Container<'a>> {
        let marked = self
            .annotations()
            .is_some_and(|all| all.get(annotations::INJECTED).is_some_and(Value::is_string));
        self.containers().find(|container| {
            marked
                && container.is_named_as_ours()
                && container.list == LISTS[0]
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

    /// Names of the ConfigMaps and Secrets that further variables are imported from.
    pub(super) fn imports(self) -> Vec<&'a str> {
        let sources = items(&self.value["envFrom"]).iter();
        sources
            .flat_map(|source| [&source["configMapRef"], &source["secretRef"]])
            .filter_map(|reference| reference["name"].as_str())
            .collect()
    }

    /// The value of an environment variable, if it is given explicitly.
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

    /// The position, as text for messages.
    pub(super) fn path(self) -> String {
        format!("spec.{}[{}]", self.list, self.index)
    }
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_field_of_the_wrong_type_is_named() {
        for (pod, at) in [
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
            assert!(refusal.starts_with(at), "{refusal}");
        }
        let pod = json!({"spec": {"initContainers": null, "volumes": []}, "metadata": null});
        assert!(Pod::try_new(&pod).is_ok());
    }
}
