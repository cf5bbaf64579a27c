//! The descriptors of the `.proto` files, with the options of `options.proto` already parsed.

use crate::v1::{JsonOptions, ObjectType};
use prost_reflect::{DescriptorPool, FieldDescriptor, Value};
pub use prost_reflect::{DynamicMessage, Kind, MessageDescriptor};
use std::collections::HashMap;
use std::sync::{LazyLock, OnceLock};

/// The schema as an encoded `FileDescriptorSet`.
pub(crate) static DESCRIPTORS: &[u8] = include_bytes!("../generated/descriptors.bin");

/// Its first use takes over 30 million instructions, which ordinary commands avoid with [`crate::layout`].
pub(crate) static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(DESCRIPTORS).expect("the descriptors are valid"));

/// Returns the value of the option `name` of `options.proto`, or its default.
pub(crate) fn option(options: &DynamicMessage, name: &str) -> Value {
    let extension = POOL.get_extension_by_name(&format!("blockd.v1.{name}")).expect("the option is defined");
    options.get_extension(&extension).into_owned()
}

/// Returns whether the Boolean option `name` is set.
pub(crate) fn flag(options: &DynamicMessage, name: &str) -> bool {
    option(options, name).as_bool() == Some(true)
}

/// Returns the descriptor of a generated message.
///
/// # Panics
///
/// Panics if `M` is not from this schema.
#[must_use]
pub fn descriptor<M: prost::Name>() -> MessageDescriptor {
    POOL.get_message_by_name(&M::full_name()).expect("the message is in the schema")
}

/// Returns a field's key in JSON. Without an explicit `json_name`, the descriptor has the name in camel case.
pub(crate) fn json_key(name: &str, json_name: &str) -> String {
    if json_name.contains(char::is_uppercase) { name } else { json_name }.into()
}

/// A field of a message.
#[derive(Debug)]
pub struct Field {
    /// Its number and type.
    pub descriptor: FieldDescriptor,
    /// Its key in JSON.
    pub key: String,
    /// How its value appears in JSON.
    pub json: JsonOptions,
    /// The kind of object that it names in a request.
    pub object: ObjectType,
    /// Whether its value must stay out of logs.
    pub is_secret: bool,
}

impl Field {
    fn new(descriptor: FieldDescriptor) -> Field {
        let options = descriptor.options();
        Field {
            key: json_key(descriptor.name(), descriptor.json_name()),
            json: option(&options, "json")
                .as_message()
                .and_then(|json| json.transcode_to().ok())
                .unwrap_or_default(),
            object: option(&options, "object")
                .as_enum_number()
                .and_then(|number| number.try_into().ok())
                .unwrap_or_default(),
            is_secret: flag(&options, "secret"),
            descriptor,
        }
    }

    /// Returns the field's type if its fields appear in the enclosing JSON object.
    pub(crate) fn flattened(&self) -> Option<MessageDescriptor> {
        self.descriptor.kind().as_message().filter(|_| self.json.flatten).cloned()
    }
}

/// Returns the fields of a message, by number.
#[must_use]
pub fn fields(message: &MessageDescriptor) -> &'static [Field] {
    static ALL: LazyLock<HashMap<String, OnceLock<Vec<Field>>>> = LazyLock::new(|| {
        POOL.all_messages().map(|message| (message.full_name().into(), OnceLock::new())).collect()
    });
    ALL[message.full_name()].get_or_init(|| message.fields().map(Field::new).collect())
}

/// Returns the fields of a message's JSON object. A flattened field is replaced by its own fields.
#[must_use]
pub fn json_fields(message: &MessageDescriptor) -> Vec<&'static Field> {
    let expand =
        |field: &'static Field| field.flattened().map_or_else(|| vec![field], |inner| json_fields(&inner));
    fields(message).iter().flat_map(expand).collect()
}

/// Returns the word for a value of an enum: `DRIVE_STATE_ROLLED_BACK` of `DriveState` is `rolled-back`. The
/// unspecified value has none.
#[must_use]
pub fn word(enumeration: &str, value: &str) -> Option<String> {
    if value.ends_with("_UNSPECIFIED") {
        return None;
    }
    // Monitoring scripts know `HEALTH_OK` from Ceph.
    if enumeration == "Health" {
        return Some(value.into());
    }
    let prefix_words = enumeration.matches(char::is_uppercase).count();
    let parts = value.split('_').skip(prefix_words);
    // The event log stores some kinds in this form, as in `BackupFailed`.
    if enumeration == "EventKind" {
        return Some(parts.map(|part| part[..1].to_owned() + &part[1..].to_lowercase()).collect());
    }
    Some(Vec::from_iter(parts).join("-").to_lowercase())
}
