//! Builds an OpenAPI 3.1 document.
//!
//! `schemars` derives the schemas from the types that the handlers read and write, so the doc
//! comments of those types are published.

use http::Method;
use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde_json::{Map, Value, json};

pub(crate) const JSON: &str = "application/json";

/// The operations that have been described so far, and the schemas that they refer to.
pub(crate) struct Document {
    paths: Value,
    /// Requests and responses need a generator each: an `Option` may be missing from a request,
    /// but is `null` in a response.
    requests: SchemaGenerator,
    responses: SchemaGenerator,
}

impl Document {
    pub(crate) fn new() -> Self {
        let mut settings =
            SchemaSettings::draft2020_12().with_transform(RecursiveTransform(unwrap_description));
        settings.definitions_path = "/components/schemas".into();
        Self {
            paths: json!({}),
            requests: settings
                .clone()
                .for_deserialize()
                .with_transform(RecursiveTransform(add_u64_maximum))
                .with_transform(RecursiveTransform(remove_union_default))
                .with_transform(RecursiveTransform(use_standard_format))
                .into_generator(),
            responses: settings
                .for_serialize()
                .with_transform(RecursiveTransform(use_standard_format))
                .into_generator(),
        }
    }

    /// Adds an operation. A wildcard such as `{*key}` in `path` becomes an ordinary parameter.
    pub(crate) fn operation(&mut self, method: &Method, path: &str) -> Operation<'_> {
        let path = path.replace("{*", "{");
        let json = &mut self.paths[path][method.as_str().to_lowercase()];
        Operation {
            json,
            requests: &mut self.requests,
            responses: &mut self.responses,
            status: String::new(),
        }
    }

    /// Adds `HEAD` to a path whose `GET` has been described.
    pub(crate) fn add_head(&mut self, path: &str) {
        let mut head = self.paths[path]["get"].clone();
        append(&mut head["operationId"], "Head");
        append(&mut head["summary"], ", without a response body");

        let responses = head["responses"]
            .as_object_mut()
            .expect("GET has responses");
        for response in responses.values_mut().filter_map(Value::as_object_mut) {
            response.remove("content");
        }
        self.paths[path]["head"] = head;
    }

    pub(crate) fn into_json(mut self) -> Value {
        let apply_transforms = true;
        let mut schemas = Map::new();
        for generator in [&mut self.requests, &mut self.responses] {
            for (name, schema) in generator.take_definitions(apply_transforms) {
                assert!(!schemas.contains_key(&name), "two schemas are named {name}");
                schemas.insert(name, schema);
            }
        }
        json!({"openapi": "3.1.0", "paths": self.paths, "components": {"schemas": schemas}})
    }
}

/// Describes one method of one path.
pub(crate) struct Operation<'a> {
    json: &'a mut Value,
    requests: &'a mut SchemaGenerator,
    responses: &'a mut SchemaGenerator,
    /// The status of the current response, which is the one that was added last.
    status: String,
}

impl Operation<'_> {
    /// Generated clients name a function after `id`.
    pub(crate) fn id(&mut self, id: &str) -> &mut Self {
        self.json["operationId"] = json!(id);
        self
    }

    /// Extends the ID and the summary, to tell this operation from a similar one.
    pub(crate) fn variant(&mut self, id_suffix: &str, summary_suffix: &str) -> &mut Self {
        append(&mut self.json["operationId"], id_suffix);
        append(&mut self.json["summary"], summary_suffix);
        self
    }

    pub(crate) fn summary(&mut self, text: &str) -> &mut Self {
        self.json["summary"] = json!(text);
        self
    }

    pub(crate) fn description(&mut self, text: &str) -> &mut Self {
        self.json["description"] = json!(text);
        self
    }

    /// Adds one of the alternative ways to be authorized.
    pub(crate) fn security(&mut self, requirement: Value) -> &mut Self {
        push(&mut self.json["security"], requirement);
        self
    }

    pub(crate) fn parameter(&mut self, parameter: Value) -> &mut Self {
        push(&mut self.json["parameters"], parameter);
        self
    }

    pub(crate) fn path_parameter(&mut self, name: &str, description: &str) -> &mut Self {
        self.parameter(json!({
            "name": name,
            "in": "path",
            "required": true,
            "schema": {"type": "string", "minLength": 1},
            "description": description,
        }))
    }

    /// Requires a request body. Repeat it for each media type.
    pub(crate) fn body<T: JsonSchema>(&mut self, media_type: &str) -> &mut Self {
        let body = &mut self.json["requestBody"];
        body["required"] = json!(true);
        body["content"][media_type]["schema"] = self.requests.subschema_for::<T>().into();
        self
    }

    pub(crate) fn body_is_optional(&mut self) -> &mut Self {
        self.json["requestBody"]["required"] = json!(false);
        self
    }

    /// Adds a response, and makes it the current one.
    pub(crate) fn response(&mut self, status: u16, description: &str) -> &mut Self {
        self.status = status.to_string();
        self.current_response()["description"] = json!(description);
        self
    }

    pub(crate) fn json_response<T: JsonSchema>(
        &mut self,
        status: u16,
        description: &str,
    ) -> &mut Self {
        self.response(status, description).content::<T>(JSON)
    }

    /// Sets the body of the current response.
    pub(crate) fn content<T: JsonSchema>(&mut self, media_type: &str) -> &mut Self {
        let schema = self.responses.subschema_for::<T>();
        self.current_response()["content"][media_type]["schema"] = schema.into();
        self
    }

    /// Adds the members of `T` to the body of the current response.
    pub(crate) fn extend_content<T: JsonSchema>(&mut self, media_type: &str) -> &mut Self {
        let extension = self.responses.subschema_for::<T>();
        let schema = &mut self.current_response()["content"][media_type]["schema"];
        *schema = json!({"allOf": [schema, extension]});
        self
    }

    /// Adds a header to the current response.
    pub(crate) fn header<T: JsonSchema>(&mut self, name: &str, description: &str) -> &mut Self {
        let schema = self.responses.subschema_for::<T>();
        let header = json!({"description": description, "schema": schema});
        self.current_response()["headers"][name] = header;
        self
    }

    /// Says that the current response has the `parameters` for the operation `id`.
    pub(crate) fn link(&mut self, id: &str, parameters: &Value) -> &mut Self {
        self.current_response()["links"][id] = json!({"operationId": id, "parameters": parameters});
        self
    }

    /// Adds `code` to the errors that have `status`, and makes their response the current one.
    pub(crate) fn error_code(&mut self, status: u16, code: &str) -> &mut Self {
        let codes = &mut self.json["responses"][status.to_string()]["x-codes"];
        push(codes, json!(code));
        let description = format!("Error: {codes}");
        self.response(status, &description)
    }

    fn current_response(&mut self) -> &mut Value {
        &mut self.json["responses"][&self.status]
    }
}

fn append(text: &mut Value, suffix: &str) {
    let start = text.as_str().expect("the text has been set");
    *text = json!(format!("{start}{suffix}"));
}

/// Appends to an array that may not exist yet.
fn push(array: &mut Value, item: Value) {
    match array {
        Value::Array(items) => items.push(item),
        _ => *array = Value::Array(vec![item]),
    }
}

/// States the real maximum of a `u64`, since [`use_standard_format`] implies a lower one.
fn add_u64_maximum(schema: &mut Schema) {
    let is_u64 = schema.get("format").and_then(Value::as_str) == Some("uint64");
    if is_u64 && schema.get("maximum").is_none() {
        schema.insert("maximum".to_owned(), json!(u64::MAX));
    }
}

/// OpenAPI has no unsigned formats, and client generators use 32 bits for one that they don't know.
fn use_standard_format(schema: &mut Schema) {
    let format = match schema.get("format").and_then(Value::as_str) {
        Some("uint8" | "uint16") => "int32",
        Some("uint" | "uint32" | "uint64") => "int64",
        _ => return,
    };
    schema.insert("format".to_owned(), json!(format));
}

/// Client generators make a class of a union such as "integer or string". Initializing that with a
/// default of `0` does not compile.
fn remove_union_default(schema: &mut Schema) {
    let types = schema.get("type").and_then(Value::as_array);
    let non_null_types = types.into_iter().flatten().filter(|name| *name != "null");
    if non_null_types.count() > 1 || schema.get("anyOf").is_some() {
        schema.remove("default");
    }
}

/// Removes the line breaks of a doc comment.
fn unwrap_description(schema: &mut Schema) {
    if let Some(Value::String(description)) = schema.get_mut("description") {
        *description = description.replace('\n', " ");
    }
}

/// Marks the variants of an untagged enum as exclusive, which lets client generators use a union.
pub(crate) fn exclusive_variants(schema: &mut Schema) {
    if let Some(variants) = schema.remove("anyOf") {
        schema.insert("oneOf".to_owned(), variants);
    }
}
