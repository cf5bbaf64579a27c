//! The JSON of messages, for both the HTTP API and `blockctl --format json`.
//!
//! It differs from protobuf's standard mapping where that is awkward in a script: sizes are numbers instead of strings,
//! an enum is a word such as `in-sync`, bytes are hexadecimal, and every key is always present. `JsonOptions` in
//! `options.proto` describes the forms that a field can choose.

use crate::layout::{self, Layout, Member, Type, parse_word, word_of};
use crate::reflect::{Field, fields, json_fields};
use crate::v1::JsonOptions;
use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint};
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
    write_encoded(&M::full_name(), &message.encode_to_vec()).expect("the message is in the schema").into()
}

/// Returns the JSON object of the message in `any`, or null if this release does not know its type.
#[must_use]
pub fn of_any(any: &crate::Any) -> Json {
    write_encoded(any.type_name(), &any.value).into()
}

/// Returns the JSON object of a message whose type is known only at run time.
///
/// # Panics
///
/// Panics if the message is not from this schema.
#[must_use]
pub fn write(message: &DynamicMessage) -> Object {
    write_encoded(message.descriptor().full_name(), &message.encode_to_vec())
        .expect("the message is in the schema")
}

/// One value of a field as protobuf encodes it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Encoded<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

impl<'a> Encoded<'a> {
    /// Removes one value from the start of `bytes`.
    fn take(wire_type: WireType, bytes: &mut &'a [u8]) -> Option<Encoded<'a>> {
        Some(match wire_type {
            WireType::Varint => Encoded::Number(decode_varint(bytes).ok()?),
            WireType::SixtyFourBit => {
                Encoded::Number(u64::from_le_bytes(bytes.split_off(..8)?.try_into().ok()?))
            }
            WireType::ThirtyTwoBit => {
                Encoded::Number(u32::from_le_bytes(bytes.split_off(..4)?.try_into().ok()?).into())
            }
            WireType::LengthDelimited => {
                let len = usize::try_from(decode_varint(bytes).ok()?).ok()?;
                Encoded::Bytes(bytes.split_off(..len)?)
            }
            WireType::StartGroup | WireType::EndGroup => return None,
        })
    }

    /// Returns the value of a field that is absent.
    fn default_of(kind: &Type) -> Encoded<'a> {
        if wire_type(kind) == WireType::LengthDelimited { Encoded::Bytes(&[]) } else { Encoded::Number(0) }
    }

    fn bytes(self) -> Option<&'a [u8]> {
        if let Encoded::Bytes(bytes) = self { Some(bytes) } else { None }
    }
}

fn wire_type(kind: &Type) -> WireType {
    match kind {
        Type::Double | Type::Fixed64 => WireType::SixtyFourBit,
        Type::Float => WireType::ThirtyTwoBit,
        Type::String | Type::Bytes | Type::Message(_) => WireType::LengthDelimited,
        Type::Unsigned | Type::Signed | Type::Sint64 | Type::Bool | Type::Enum(_) => WireType::Varint,
    }
}

/// Splits a message into the values of each of its members. Returns `None` if it is malformed.
fn split<'a>(layout: &Layout, mut bytes: &'a [u8]) -> Option<Vec<Vec<Encoded<'a>>>> {
    let mut values = vec![Vec::new(); layout.members.len()];
    while !bytes.is_empty() {
        let (number, found) = decode_key(&mut bytes).ok()?;
        let value = Encoded::take(found, &mut bytes)?;
        let Ok(index) = layout.members.binary_search_by_key(&number, |member| member.number) else {
            continue;
        };
        let expected = wire_type(&layout.members[index].kind);
        if found == expected {
            values[index].push(value);
            continue;
        }
        // A list of numbers is packed into one value.
        let mut packed = value.bytes()?;
        while !packed.is_empty() {
            values[index].push(Encoded::take(expected, &mut packed)?);
        }
    }
    Some(values)
}

/// Returns the JSON object of an encoded message, unless that is malformed or its type is unknown.
fn write_encoded(type_name: &str, bytes: &[u8]) -> Option<Object> {
    let layout = layout::message(type_name)?;
    let mut object = Object::new();
    for (member, values) in layout.members.iter().zip(split(layout, bytes)?) {
        let default = Encoded::default_of(&member.kind);
        let value = values.last().copied().unwrap_or(default);
        let json = match &member.kind {
            _ if member.is_repeated => write_repeated(member, &values)?,
            Type::Message(inner) if member.json.flatten => {
                object.extend(write_encoded(inner, value.bytes()?)?);
                continue;
            }
            _ if member.has_presence && values.is_empty() => Json::Null,
            _ if !member.has_presence && member.json.nullable && value == default => Json::Null,
            kind => write_value(kind, &member.json, value)?,
        };
        object.insert(member.key.clone(), json);
    }
    Some(object)
}

/// Returns the JSON of a list or a map.
fn write_repeated(member: &Member, values: &[Encoded]) -> Option<Json> {
    let write = |kind, value| write_value(kind, &member.json, value);
    if let Type::Message(name) = &member.kind {
        let layout = layout::message(name)?;
        if layout.is_map_entry {
            let mut map = Object::new();
            for entry in values {
                let parts = split(layout, entry.bytes()?)?;
                let [key, value] = [0, 1].map(|index| {
                    let kind = &layout.members[index].kind;
                    (kind, parts[index].last().copied().unwrap_or(Encoded::default_of(kind)))
                });
                if let Some(name) = key.1.bytes() {
                    map.insert(str::from_utf8(name).ok()?.into(), write(value.0, value.1)?);
                }
            }
            return Some(if map.is_empty() && member.json.nullable { Json::Null } else { map.into() });
        }
        if member.json.keyed {
            return values.iter().map(|entry| write_entry(name, layout, entry.bytes()?)).collect();
        }
    }
    values.iter().map(|value| write(&member.kind, *value)).collect()
}

/// Returns the key and the value for an element of a keyed list.
fn write_entry(type_name: &str, layout: &Layout, entry: &[u8]) -> Option<(String, Json)> {
    let mut object = write_encoded(type_name, entry)?;
    let key = object.remove(&layout.members[0].key)?.as_str()?.to_owned();
    Some((key, if object.len() == 1 { object.into_values().next()? } else { object.into() }))
}

fn write_value(kind: &Type, options: &JsonOptions, value: Encoded) -> Option<Json> {
    let scalar = match (kind, value) {
        (Type::Message(name), Encoded::Bytes(bytes)) if name == "google.protobuf.Any" => {
            return Some(of_any(&crate::Any::decode(bytes).ok()?));
        }
        (Type::Message(name), Encoded::Bytes(bytes)) => return Some(write_encoded(name, bytes)?.into()),
        (Type::Enum(name), Encoded::Number(number)) => {
            return Some(
                i32::try_from(number.cast_signed()).ok().and_then(|number| word_of(name, number)).into(),
            );
        }
        (Type::String, Encoded::Bytes(bytes)) => Value::String(str::from_utf8(bytes).ok()?.into()),
        (Type::Bytes, Encoded::Bytes(bytes)) => Value::Bytes(bytes.to_vec().into()),
        (Type::Unsigned | Type::Fixed64, Encoded::Number(number)) => Value::U64(number),
        (Type::Signed, Encoded::Number(number)) => Value::I64(number.cast_signed()),
        // The lowest bit is the sign.
        (Type::Sint64, Encoded::Number(number)) => {
            Value::I64((number >> 1).cast_signed() ^ -(number & 1).cast_signed())
        }
        (Type::Bool, Encoded::Number(number)) => Value::Bool(number != 0),
        (Type::Double, Encoded::Number(bits)) => Value::F64(f64::from_bits(bits)),
        (Type::Float, Encoded::Number(bits)) => Value::F32(f32::from_bits(bits.try_into().ok()?)),
        _ => return None,
    };
    Some(write_scalar(options, &scalar))
}

/// Returns the JSON of a number, a Boolean, a string or bytes. Any other value yields null.
pub(crate) fn write_scalar(options: &JsonOptions, value: &Value) -> Json {
    match value {
        Value::U64(number) if options.hex => format!("{number:016x}").into(),
        Value::U64(number) if !options.prefix.is_empty() => format!("{}{number}", options.prefix).into(),
        Value::U64(number) => (*number).into(),
        Value::U32(number) => (*number).into(),
        Value::I64(number) => (*number).into(),
        Value::I32(number) => (*number).into(),
        Value::F64(number) => (*number).into(),
        // Widening would turn 0.1 into 0.10000000149011612.
        Value::F32(number) => number.to_string().parse::<f64>().ok().into(),
        Value::Bool(flag) => (*flag).into(),
        Value::String(text) if options.embedded => text.parse().unwrap_or_default(),
        Value::String(text) => text.as_str().into(),
        Value::Bytes(bytes) => hex::encode(bytes).into(),
        Value::EnumNumber(_) | Value::Message(_) | Value::Map(_) | Value::List(_) => Json::Null,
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
        Kind::Enum(all) => Value::EnumNumber(parse_word(all.full_name(), text.unwrap_or_default())?),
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
    use crate::reflect::descriptor;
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
    fn a_message_of_another_release_loses_only_its_unknown_fields() {
        let mut any = crate::Any::of(&v1::Setting::default());
        any.value = b"\x0a\x01k\x78\x07\x12\x01v"[..].into();
        assert_eq!(of_any(&any), json!({"key": "k", "value": "v"}));
        any.value.truncate(7);
        assert_eq!(of_any(&any), Json::Null);
        assert_eq!(of_any(&crate::Any::of(&true)), Json::Null);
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
