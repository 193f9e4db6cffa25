use kube::CustomResourceExt;

use super::*;
use crate::LockPolicy;

/// Generates the CRD's schema, and strips everything that does not define a document's structure.
fn generate_schema() -> Value {
    let definition = serde_json::to_value(LockPolicy::crd()).unwrap();
    let mut schema = definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"].clone();

    schema["properties"]
        .as_object_mut()
        .unwrap()
        .remove("status");
    schema.as_object_mut().unwrap().remove("title");
    strip_non_structural_keywords(&mut schema);

    schema
}

fn strip_non_structural_keywords(schema: &mut Value) {
    let fields = schema.as_object_mut().unwrap();
    fields.retain(|keyword, _| {
        !["description", "default", "x-kubernetes-validations"].contains(&keyword.as_str())
    });

    for field in fields
        .get_mut("properties")
        .and_then(Value::as_object_mut)
        .into_iter()
        .flat_map(Map::values_mut)
    {
        strip_non_structural_keywords(field);
    }
    if let Some(items) = fields.get_mut("items") {
        strip_non_structural_keywords(items);
    }
}

#[test]
fn golden_the_schema_file_matches_the_types() {
    let generated = format!(
        "{}\n",
        serde_json::to_string_pretty(&generate_schema()).unwrap()
    );
    expect_test::expect_file!["schema.json"].assert_eq(&generated);
}

/// The structural check would silently ignore a keyword that it does not support.
#[test]
fn schema_uses_only_supported_keywords() {
    fn visit(schema: &Value) {
        let known = match schema["type"].as_str() {
            Some("object") => "properties required",
            Some("array") => "items minItems maxItems x-kubernetes-list-type",
            Some("string") => "enum minLength maxLength pattern",
            Some("integer") => "format minimum maximum",
            None => "x-kubernetes-int-or-string nullable maxLength pattern minimum maximum",
            Some(other) => panic!("the type {other} is not checked"),
        };
        for keyword in schema.as_object().unwrap().keys() {
            let is_known = keyword == "type" || known.split(' ').any(|known| known == keyword);
            assert!(is_known, "{keyword} is not checked: {schema}");
        }

        assert_ne!(schema["nullable"], true);
        assert_ne!(schema["x-kubernetes-list-type"], "map");
        assert_eq!(schema["minimum"].is_null(), schema["maximum"].is_null());
        if let Some(pattern) = schema["pattern"].as_str() {
            regex_lite::Regex::new(pattern).unwrap();
        }

        let fields = schema["properties"]
            .as_object()
            .into_iter()
            .flat_map(Map::values);
        fields.chain(schema.get("items")).for_each(visit);
    }

    visit(&SCHEMA);
}
