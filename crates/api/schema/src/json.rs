//! The JSON of messages, for both the HTTP API and `blockctl --format json`.
//!
//! It differs from protobuf's standard mapping where that is awkward in a script: sizes are numbers instead of strings,
//! an enum is a word such as `in-sync`, bytes are hexadecimal, and every key is always present. `JsonOptions` in
//! `options.proto` describes the forms that a field can choose.

use crate::reflect::{Field, descriptor, fields, json_fields, parse_word, word_of};
use prost_reflect::{DynamicMessage, Kind, MapKey, MessageDescriptor, ReflectMessage, Value};
use serde_json::Value as Json;

/// A JSON object.
pub type Object = serde_json::Map<String, Json>;

/// Returns the JSON object of a message.
///
/// # Panics
///
/// Panics if `M` is not from this schema.
#[must_use]
pub fn of<M: prost::Name>(message: &M) -> Json {
    let dynamic = DynamicMessage::decode(descriptor::<M>(), &*message.encode_to_vec());
    write(&dynamic.expect("the message matches its descriptor")).into()
}

/// Returns the JSON object of the message in `any`, or null if this release does not know its type.
#[must_use]
pub fn of_any(any: &crate::Any) -> Json {
    let descriptor = crate::reflect::POOL.get_message_by_name(any.type_name());
    let message = descriptor.and_then(|descriptor| DynamicMessage::decode(descriptor, &*any.value).ok());
    message.map_or(Json::Null, |message| write(&message).into())
}

/// Returns the JSON object of a message whose type is known only at run time.
#[must_use]
pub fn write(message: &DynamicMessage) -> Object {
    let mut object = Object::new();
    for field in fields(&message.descriptor()) {
        let may_be_null = field.descriptor.supports_presence() || field.json.nullable;
        let json = match &*message.get_field(&field.descriptor) {
            Value::Message(inner) if field.json.flatten => {
                object.extend(write(inner));
                continue;
            }
            Value::List(entries) if field.json.keyed => entries.iter().filter_map(write_entry).collect(),
            Value::List(elements) => elements.iter().map(|element| write_value(field, element)).collect(),
            _ if may_be_null && !message.has_field(&field.descriptor) => Json::Null,
            value => write_value(field, value),
        };
        object.insert(field.key.clone(), json);
    }
    object
}

/// Returns the key and the value for an element of a keyed list.
fn write_entry(entry: &Value) -> Option<(String, Json)> {
    let entry = entry.as_message()?;
    let mut object = write(entry);
    let key = object.remove(&fields(&entry.descriptor())[0].key)?.as_str()?.to_owned();
    Some((key, if object.len() == 1 { object.into_values().next()? } else { object.into() }))
}

pub(crate) fn write_value(field: &Field, value: &Value) -> Json {
    match value {
        Value::U64(number) if field.json.hex => format!("{number:016x}").into(),
        Value::U64(number) if !field.json.prefix.is_empty() => {
            format!("{}{number}", field.json.prefix).into()
        }
        Value::U64(number) => (*number).into(),
        Value::U32(number) => (*number).into(),
        Value::I64(number) => (*number).into(),
        Value::I32(number) => (*number).into(),
        Value::F64(number) => (*number).into(),
        // Widening would turn 0.1 into 0.10000000149011612.
        Value::F32(number) => number.to_string().parse::<f64>().ok().into(),
        Value::Bool(flag) => (*flag).into(),
        Value::String(text) if field.json.embedded => text.parse().unwrap_or_default(),
        Value::String(text) => text.as_str().into(),
        Value::Bytes(bytes) => hex::encode(bytes).into(),
        Value::EnumNumber(number) => {
            field.descriptor.kind().as_enum().and_then(|all| word_of(all, *number)).into()
        }
        Value::Message(inner) if inner.descriptor().full_name() == "google.protobuf.Any" => {
            inner.transcode_to().map_or(Json::Null, |any| of_any(&any))
        }
        Value::Message(inner) => write(inner).into(),
        Value::Map(map) => {
            map.iter().filter_map(|(key, value)| Some((key.as_str()?, write_value(field, value)))).collect()
        }
        Value::List(_) => unreachable!("protobuf has no lists of lists"),
    }
}

/// A JSON object does not fit its message.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("field \"{key:.80}\": {problem}")]
pub struct InvalidField {
    key: String,
    problem: String,
}

/// Builds a request from its JSON object. A field that is null counts as omitted.
///
/// # Errors
///
/// Fails if a field is unknown, has the wrong type, or is required and missing.
pub fn read(descriptor: &MessageDescriptor, object: &Object) -> Result<DynamicMessage, InvalidField> {
    let known = Vec::from_iter(json_fields(descriptor).into_iter().map(|field| field.key.as_str()));
    if let Some(key) = object.keys().find(|key| !known.contains(&key.as_str())) {
        let problem = match known[..] {
            [] => "the request has no fields".into(),
            _ => format!("no such field; the fields are {}", known.join(", ")),
        };
        return Err(InvalidField { key: key.clone(), problem });
    }
    read_fields(descriptor, object)
}

fn read_fields(descriptor: &MessageDescriptor, object: &Object) -> Result<DynamicMessage, InvalidField> {
    let mut message = DynamicMessage::new(descriptor.clone());
    for field in fields(descriptor) {
        let value = match (field.flattened(), object.get(&field.key).filter(|json| !json.is_null())) {
            (Some(inner), _) => Ok(Value::Message(read_fields(&inner, object)?)),
            (None, Some(json)) => read_field(field, json),
            (None, None) if field.json.required => Err("it is required".into()),
            (None, None) if field.json.default.is_empty() => continue,
            (None, None) => read_field(field, &from_text(field, &field.json.default)),
        };
        let value = value.map_err(|problem| InvalidField { key: field.key.clone(), problem })?;
        message.set_field(&field.descriptor, value);
    }
    Ok(message)
}

/// Returns the JSON for a value from a URL, in which numbers and Booleans are text too.
#[must_use]
pub fn from_text(field: &Field, text: &str) -> Json {
    let is_id = field.json.hex || !field.json.prefix.is_empty();
    let is_string = is_id || matches!(field.descriptor.kind(), Kind::String | Kind::Bytes | Kind::Enum(_));
    text.parse().ok().filter(|json: &Json| !is_string && !json.is_null()).unwrap_or_else(|| text.into())
}

fn read_field(field: &Field, json: &Json) -> Result<Value, String> {
    match field.descriptor.kind() {
        Kind::Message(entry) if field.descriptor.is_map() => {
            let kind = entry.map_entry_value_field().kind();
            let entries = json.as_object().ok_or("expected an object")?.iter();
            let entries =
                entries.map(|(key, json)| Ok((MapKey::String(key.clone()), read_value(field, &kind, json)?)));
            entries.collect::<Result<_, _>>().map(Value::Map)
        }
        kind if field.descriptor.is_list() => {
            let elements = json.as_array().ok_or("expected a list")?.iter();
            elements.map(|json| read_value(field, &kind, json)).collect::<Result<_, _>>().map(Value::List)
        }
        kind => read_value(field, &kind, json),
    }
}

fn read_value(field: &Field, kind: &Kind, json: &Json) -> Result<Value, String> {
    let text = json.as_str();
    let prefix = &field.json.prefix;
    let bytes = || hex::decode(text?).ok();
    Ok(match kind {
        _ if field.json.hex => {
            let bytes = bytes().and_then(|bytes| bytes.try_into().ok());
            Value::U64(u64::from_be_bytes(bytes.ok_or("expected 16 hexadecimal digits")?))
        }
        _ if !prefix.is_empty() => {
            let number = text.and_then(|text| text.strip_prefix(prefix)?.parse().ok());
            Value::U64(number.ok_or_else(|| format!("expected an id such as {prefix}7"))?)
        }
        Kind::Uint64 => Value::U64(json.as_u64().ok_or("expected a whole number that is not negative")?),
        Kind::Uint32 => {
            let number = json.as_u64().and_then(|number| number.try_into().ok());
            Value::U32(number.ok_or("expected a whole number from 0 to 4294967295")?)
        }
        Kind::Double => Value::F64(json.as_f64().ok_or("expected a number")?),
        Kind::Bool => Value::Bool(json.as_bool().ok_or("expected true or false")?),
        Kind::String => Value::String(text.ok_or("expected a string")?.into()),
        Kind::Bytes => Value::Bytes(bytes().ok_or("expected pairs of hexadecimal digits")?.into()),
        Kind::Enum(all) => Value::EnumNumber(parse_word(all, text.unwrap_or_default())?),
        Kind::Message(inner) => {
            let object = json.as_object().ok_or("expected an object")?;
            Value::Message(read(inner, object).map_err(|error| error.to_string())?)
        }
        _ => return Err("a request cannot set it".into()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1;
    use serde_json::json;

    fn parse<M: prost::Name + Default>(json: Json) -> Result<M, String> {
        let message =
            read(&descriptor::<M>(), json.as_object().unwrap()).map_err(|error| error.to_string())?;
        Ok(message.transcode_to().unwrap())
    }

    #[test]
    fn ids_enums_and_missing_values_have_their_forms() {
        let state = v1::DriveState::RolledBack.into();
        let drive = Some(v1::Drive { id: u64::MAX - 1, capacity: 1 << 40, state, ..Default::default() });
        let json = of(&v1::DriveSample { drive, ..Default::default() });
        let values = ["id", "capacity_bytes", "state", "path", "media", "io", "wear_ratio"]
            .map(|key| json.get(key).unwrap());
        assert_eq!(
            json!(values),
            json!(["fffffffffffffffe", 1_u64 << 40, "rolled-back", "", null, null, null])
        );

        let job = of(&v1::Job { id: 7, state: 999, seconds_left: Some(0), ..Default::default() });
        assert_eq!(json!([job["job"], job["state"], job["left_seconds"]]), json!(["j7", null, 0]));
        let history = of(&v1::IoHistory { read_iops: vec![0.1, f32::NAN, 0.0], ..Default::default() });
        assert_eq!(history["read_iops"], json!([0.1, null, 0.0]));
        let settings = vec![v1::Setting { key: "trash".into(), value: "1h".into() }];
        assert_eq!(of(&v1::Settings { settings }), json!({"settings": {"trash": "1h"}}));
    }

    #[test]
    fn requests_get_their_defaults_and_nested_fields() {
        let request = json!({"name": "v", "size_bytes": 4096, "copies": null, "labels": {"a": "b"}});
        let request: v1::CreateVolumeRequest = parse(request).unwrap();
        assert_eq!((request.size, request.copies, &*request.config.unwrap().labels["a"]), (4096, 0, "b"));
        assert_eq!(parse(json!({})), Ok(v1::ListEventsRequest { after: 0, limit: 100 }));
        assert_eq!(parse(json!({"limit": 0})), Ok(v1::ListEventsRequest { after: 0, limit: 0 }));
    }

    #[test]
    fn an_error_names_the_field() {
        for (request, start) in [
            (json!({"name": "v"}), "field \"size_bytes\": it is required"),
            (json!({"name": "v", "size": 1}), "field \"size\": no such field"),
            (json!({"name": "v", "size_bytes": -1}), "field \"size_bytes\": expected a whole number"),
            (
                json!({"name": "v", "size_bytes": 1, "copies": 1_u64 << 32}),
                "field \"copies\": expected a whole",
            ),
            (
                json!({"name": "v", "size_bytes": 1, "labels": {"a": null}}),
                "field \"labels\": expected a string",
            ),
        ] {
            let error = parse::<v1::CreateVolumeRequest>(request).unwrap_err();
            assert!(error.starts_with(start), "{error}");
        }
        assert!(parse::<v1::ShowDriveRequest>(json!({"drive": "3fa8"})).is_err());
        assert!(parse::<v1::ShowJobRequest>(json!({"job": "t7"})).is_err());
    }

    #[test]
    fn no_object_has_a_key_twice() {
        for message in crate::reflect::POOL.all_messages() {
            let mut keys = std::collections::BTreeSet::new();
            for field in json_fields(&message) {
                assert!(keys.insert(&field.key), "{} has {} twice", message.name(), field.key);
            }
        }
    }
}
