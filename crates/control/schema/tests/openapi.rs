//! Generates `docs/reference/openapi.json` and the table of routes in `http-api.md`, and checks that both are current.
//!
//! After changing a `.proto` file and the generated code, run `UPDATE_DOCS=1 cargo test -p schema`.
#![cfg(test)]

use prost_reflect::{Cardinality, DescriptorPool, FileDescriptor};
use schema::calls::{self, Call, Route};
use schema::reflect::{Field, Kind, MessageDescriptor, fields, json_fields, word};
use schema::roles::Principal;
use serde_json::{Map, Value, json};
use std::fs;
use std::sync::LazyLock;

/// Unlike the descriptors in the library, these have the comments.
static SOURCES: LazyLock<DescriptorPool> = LazyLock::new(|| {
    let entries = ["proto/blockd", "proto/rows"].into_iter().flat_map(|path| fs::read_dir(path).unwrap());
    let files = entries.map(|entry| entry.unwrap().path());
    let mut compiler = protox::Compiler::new(["proto"]).unwrap();
    compiler.include_source_info(true).open_files(files).unwrap().descriptor_pool()
});

fn comment(file: &FileDescriptor, path: &[i32]) -> String {
    let file = SOURCES.get_file_by_name(file.name()).unwrap();
    let locations = &file.file_descriptor_proto().source_code_info.as_ref().unwrap().location;
    let text = locations.iter().find(|location| location.path == path).unwrap().leading_comments();
    let paragraphs =
        text.split("\n\n").map(|paragraph| Vec::from_iter(paragraph.split_whitespace()).join(" "));
    Vec::from_iter(paragraphs).join("\n\n")
}

/// Returns the comment of any descriptor, and fails the test if there is none.
macro_rules! description {
    ($item:expr) => {{
        let text = comment(&$item.parent_file(), $item.path());
        assert!(!text.is_empty(), "{} needs a comment", $item.full_name());
        text
    }};
}

fn summary(call: &Call) -> String {
    description!(call.method).split(". ").next().unwrap().trim_end_matches('.').into()
}

/// Returns the lowest role of a token that may make the call, and whether that token may be confined to a project.
fn lowest_role(call: &Call) -> (&'static str, bool) {
    let admits = |role: &str| call.callers.include(&Principal::Holder(role.parse().unwrap()));
    let role = ["viewer", "operator", "admin"].into_iter().find(|role| admits(role)).unwrap();
    (role, admits(&format!("{role}:project")))
}

#[derive(Clone, Copy, PartialEq)]
enum Side {
    Request,
    Response,
}

fn or_null(schema: Value) -> Value {
    json!({"anyOf": [schema, {"type": "null"}]})
}

/// Returns the name of a message or an enum in the document, which has no packages. A type of the stored metadata gets a
/// prefix if the API has a type with the same name.
fn component_name(full_name: &str) -> String {
    let (package, name) = full_name.rsplit_once('.').unwrap();
    let namesake = format!("blockd.v1.{name}");
    let is_in_api =
        SOURCES.get_message_by_name(&namesake).is_some() || SOURCES.get_enum_by_name(&namesake).is_some();
    if is_in_api && package != "blockd.v1" { format!("Stored{name}") } else { name.into() }
}

/// The named schemas that the operations refer to.
#[derive(Default)]
struct Components(Map<String, Value>);

impl Components {
    fn define(&mut self, name: &str, schema: Value) -> Value {
        let defined = self.0.entry(name).or_insert_with(|| schema.clone());
        assert_eq!(*defined, schema, "two types have the name {name}");
        json!({"$ref": format!("#/components/schemas/{name}")})
    }

    fn object(&mut self, fields: &[&Field], side: Side) -> Value {
        let properties = Value::from_iter(fields.iter().map(|field| (&field.key, self.field(field, side))));
        let required = fields.iter().filter(|field| side == Side::Response || field.json.required);
        json!({
            "type": "object",
            "properties": properties,
            "required": Vec::from_iter(required.map(|field| &field.key)),
            "additionalProperties": side == Side::Response,
        })
    }

    fn message(&mut self, message: &MessageDescriptor, side: Side) -> Value {
        let mut schema = self.object(&json_fields(message), side);
        schema["description"] = description!(message).into();
        if side == Side::Response {
            self.define(&component_name(message.full_name()), schema)
        } else {
            schema
        }
    }

    fn job_results(&mut self, pool: &DescriptorPool) -> Value {
        let option = pool.get_extension_by_name("blockd.v1.job_result").unwrap();
        let results = pool
            .all_messages()
            .filter(|message| message.options().get_extension(&option).as_bool() == Some(true));
        let schemas = Vec::from_iter(results.map(|message| self.message(&message, Side::Response)));
        json!({"anyOf": schemas})
    }

    fn field(&mut self, field: &Field, side: Side) -> Value {
        let Field { descriptor, json: options, .. } = field;
        let map = |values| json!({"type": "object", "additionalProperties": values});
        let mut schema = match descriptor.kind() {
            Kind::Message(entry) if descriptor.is_map() => {
                map(self.value(field, entry.map_entry_value_field().kind(), side))
            }
            Kind::Message(entry) if options.keyed => map(match &fields(&entry)[1..] {
                [only] => self.field(only, side),
                several => self.object(&Vec::from_iter(several), side),
            }),
            kind => {
                let is_optional =
                    descriptor.supports_presence() && descriptor.cardinality() != Cardinality::Required;
                let may_be_null = options.nullable || is_optional || kind.as_enum().is_some();
                let value = self.value(field, kind, side);
                let value = if may_be_null && side == Side::Response { or_null(value) } else { value };
                if descriptor.is_list() { json!({"type": "array", "items": value}) } else { value }
            }
        };
        schema["description"] = description!(descriptor).into();
        if field.key == "request_id" {
            schema["pattern"] = "^[0-9a-f]{32}$".into();
        }
        if !options.default.is_empty() {
            schema["default"] = schema::json::from_text(field, &options.default);
        }
        schema
    }

    fn value(&mut self, field: &Field, kind: Kind, side: Side) -> Value {
        let string = |pattern: &str| json!({"type": "string", "pattern": format!("^{pattern}$")});
        match kind {
            _ if field.json.hex => string("[0-9a-f]{16}"),
            _ if !field.json.prefix.is_empty() => string(&format!("{}[0-9]{{1,19}}", field.json.prefix)),
            _ if field.json.embedded => json!({}),
            Kind::Bytes => string("([0-9a-f]{2})*"),
            Kind::String => json!({"type": "string"}),
            Kind::Bool => json!({"type": "boolean"}),
            Kind::Uint32 => json!({"type": "integer", "minimum": 0, "maximum": u32::MAX}),
            Kind::Uint64 => json!({"type": "integer", "minimum": 0, "maximum": u64::MAX}),
            Kind::Double => json!({"type": "number"}),
            Kind::Float if side == Side::Response => json!({"type": "number"}),
            Kind::Sint64 if side == Side::Response => json!({"type": "integer"}),
            Kind::Message(any) if field.descriptor.full_name() == "blockd.v1.Job.result" => {
                self.job_results(any.parent_pool())
            }
            Kind::Message(any) if any.full_name() == "google.protobuf.Any" => json!({"type": "object"}),
            Kind::Message(message) => self.message(&message, side),
            Kind::Enum(all) => {
                let values = all
                    .values()
                    .filter_map(|value| Some((word(all.name(), value.name())?, description!(value))));
                let (lines, words): (String, Vec<_>) =
                    values.map(|(word, text)| (format!("\n- `{word}`: {text}"), word)).unzip();
                let description = format!("{}\n{lines}", description!(all));
                let schema = json!({"type": "string", "enum": words, "description": description});
                self.define(&component_name(all.full_name()), schema)
            }
            _ => panic!("the JSON does not support the type of {}", field.descriptor.full_name()),
        }
    }

    fn operation(&mut self, call: &Call, route: &Route) -> Value {
        let is_in_path = |field: &Field| route.path.contains(&format!("{{{}}}", field.key));
        let free = json_fields(&call.method.input())
            .into_iter()
            .filter(|field| !route.fixed.contains_key(&field.key));
        let (body, parameters): (Vec<_>, Vec<_>) =
            free.partition(|field| route.has_body() && !is_in_path(field));
        let parameters = Value::from_iter(parameters.into_iter().map(|field| {
            json!({
                "name": field.key,
                "in": if is_in_path(field) { "path" } else { "query" },
                "required": is_in_path(field) || field.json.required,
                "schema": self.field(field, Side::Request),
            })
        }));
        let (role, within_project) = lowest_role(call);
        let mut operation = json!({
            "summary": summary(call),
            "description": description!(call.method) + &fixed_text(route),
            "x-role": role,
            "x-within-project": within_project,
            "parameters": parameters,
            "responses": {"default": {"$ref": "#/components/responses/Error"}},
        });
        if !body.is_empty() {
            operation["requestBody"] = json!({
                "required": body.iter().any(|field| field.json.required),
                "content": {"application/json": {"schema": self.object(&body, Side::Request)}},
            });
        }
        if call.has_dry_run() {
            let schema =
                json!({"type": "boolean", "description": "Checks the request without changing anything."});
            let parameter = json!({"name": "dry_run", "in": "query", "required": false, "schema": schema});
            operation["parameters"].as_array_mut().unwrap().push(parameter);
            operation["responses"]["204"] = json!({"description": "The dry run has passed."});
        }
        let output = call.method.output();
        if output.fields().len() == 0 {
            operation["responses"]["204"] = json!({"description": "The call has succeeded."});
            return operation;
        }
        if call.method.name() == "GetFile" {
            let content =
                json!({"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}});
            let description = "The bytes of the file, or a folder as a tar archive.";
            operation["responses"]["200"] = json!({"description": description, "content": content});
            return operation;
        }
        let schema = self.message(&output, Side::Response);
        let content = match call.method.is_server_streaming() {
            true => json!({"text/event-stream": {"x-data": schema}}),
            false => json!({"application/json": {"schema": schema}}),
        };
        operation["responses"]["200"] = json!({"description": description!(output), "content": content});
        operation
    }
}

fn fixed_text(route: &Route) -> String {
    let values = Vec::from_iter(route.fixed.iter().map(|(key, value)| format!("`{key}={value}`")));
    if values.is_empty() { String::new() } else { format!(" This route sets {}.", values.join(" and ")) }
}

fn openapi() -> Value {
    let mut components = Components::default();
    let mut paths = json!({});
    for call in calls::all().values() {
        for (index, route) in call.routes.iter().enumerate() {
            let mut operation = components.operation(call, route);
            let suffix = if index == 0 { String::new() } else { (index + 1).to_string() };
            operation["operationId"] = format!("{}{suffix}", call.method.name()).into();
            paths[&route.path][route.method.to_lowercase()] = operation;
        }
    }
    let text = |description| json!({"type": "string", "description": description});
    let error = json!({
        "type": "object",
        "required": ["code", "message", "cause", "remedy"],
        "properties": {
            "code": text("The stable error code, such as `E1007`."),
            "message": text("The failure and the object that it concerns."),
            "cause": text("The reason for the failure. May be empty."),
            "remedy": text("What to do next. May be empty."),
        },
    });
    let error = json!({"application/json": {"schema": components.define("Error", error)}});
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "blockd HTTP API",
            "version": "1",
            "description": "`x-role` is the lowest role that may use a route, and `x-within-project` says whether that \
                role may be confined to a project. Bytes are written in hexadecimal. Where a field can be null, null \
                stands for what its description calls unset, empty or 0.",
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "security": [{"token": []}],
        "paths": paths,
        "components": {
            "schemas": components.0,
            "responses": {"Error": {"description": "The call has failed.", "content": error}},
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    })
}

/// Checks that a file of the reference equals what `update` makes of it.
fn check(name: &str, update: impl Fn(&str) -> String) {
    let path = format!("../../../docs/reference/{name}");
    let committed = fs::read_to_string(&path).unwrap();
    let current = update(&committed);
    if current != committed {
        assert!(
            std::env::var_os("UPDATE_DOCS").is_some(),
            "{name} is out of date; run `UPDATE_DOCS=1 cargo test -p schema`"
        );
        fs::write(path, current).unwrap();
    }
}

#[test]
fn every_call_has_a_description() {
    calls::all().values().for_each(|call| drop(description!(call.method)));
}

#[test]
fn the_openapi_file_is_current() {
    check("openapi.json", |_| format!("{:#}\n", openapi()));
}

#[test]
fn the_table_of_routes_is_current() {
    const HEADER: &str = "| Route | Role | In a project | Purpose |\n| --- | --- | --- | --- |\n";
    let mut routes = Vec::from_iter(
        calls::all().values().flat_map(|call| call.routes.iter().map(move |route| (route, call))),
    );
    routes.sort_by_key(|(route, _)| (Vec::from_iter(route.path.split(['{', '}']).step_by(2)), &route.method));
    let row = |(route, call): (&Route, &Call)| {
        let (role, within_project) = lowest_role(call);
        let project = if within_project { "Yes" } else { "No" };
        let path = route.path.trim_start_matches("/api/v1");
        format!(
            "| `{} {path}` | {role} | {project} | {}.{} |\n",
            route.method,
            summary(call),
            fixed_text(route)
        )
    };
    let rows = String::from_iter(routes.into_iter().map(row));
    check("http-api.md", |page| format!("{}{HEADER}{rows}", page.split_once(HEADER).unwrap().0));
}
