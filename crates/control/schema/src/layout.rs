//! The fields of single messages and the words of single enums, which are read from the descriptors on demand.
//!
//! [`crate::reflect`] decodes and links the whole schema on first use, which would take most of the time of a
//! `blockctl` command. Writing JSON and parsing the words of enums therefore use only this module.

use crate::reflect::{DESCRIPTORS, json_key, word};
use crate::v1::JsonOptions;
use prost::Message;
use prost::bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::{LazyLock, OnceLock};

// These messages are the parts of `google/protobuf/descriptor.proto` that matter here.

#[derive(Message)]
struct FileSet {
    #[prost(message, repeated, tag = "1")]
    files: Vec<File>,
}

#[derive(Message)]
struct File {
    #[prost(string, tag = "2")]
    package: String,
    #[prost(bytes = "bytes", repeated, tag = "4")]
    messages: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "5")]
    enums: Vec<Bytes>,
    #[prost(string, tag = "12")]
    syntax: String,
}

#[derive(Message)]
struct Named {
    #[prost(string, tag = "1")]
    name: String,
}

#[derive(Message)]
struct MessageOutline {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(bytes = "bytes", repeated, tag = "3")]
    nested: Vec<Bytes>,
}

#[derive(Message)]
struct MessageType {
    #[prost(message, repeated, tag = "2")]
    fields: Vec<FieldType>,
    #[prost(message, optional, tag = "7")]
    options: Option<MessageOptions>,
}

#[derive(Message)]
struct MessageOptions {
    #[prost(bool, tag = "7")]
    map_entry: bool,
}

#[derive(Message)]
struct FieldType {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(uint32, tag = "3")]
    number: u32,
    #[prost(int32, tag = "4")]
    label: i32,
    #[prost(int32, tag = "5")]
    kind: i32,
    #[prost(string, tag = "6")]
    type_name: String,
    #[prost(message, optional, tag = "8")]
    options: Option<FieldOptions>,
    /// An `optional` field of proto3 has a `oneof` of its own.
    #[prost(int32, optional, tag = "9")]
    oneof_index: Option<i32>,
    #[prost(string, tag = "10")]
    json_name: String,
}

const LABEL_REPEATED: i32 = 3;

#[derive(Message)]
struct FieldOptions {
    /// The extension from `options.proto`.
    #[prost(message, optional, tag = "50001")]
    json: Option<JsonOptions>,
}

#[derive(Message)]
struct EnumType {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, repeated, tag = "2")]
    values: Vec<EnumValue>,
}

#[derive(Message)]
struct EnumValue {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(int32, tag = "2")]
    number: i32,
}

/// The type of a field. Enums and messages have their full names.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Type {
    Double,
    Float,
    /// Any integer that is encoded as a varint and cannot be negative.
    Unsigned,
    /// `int32` or `int64`.
    Signed,
    Sint64,
    Fixed64,
    Bool,
    String,
    Bytes,
    Enum(String),
    Message(String),
}

/// A field of a [`Layout`].
#[derive(Debug)]
pub(crate) struct Member {
    pub number: u32,
    /// Its key in JSON.
    pub key: String,
    pub kind: Type,
    /// Whether it is a list or a map.
    pub is_repeated: bool,
    /// Whether an absent value differs from the default value.
    pub has_presence: bool,
    pub json: JsonOptions,
}

impl Member {
    fn new(field: FieldType, is_proto3: bool) -> Member {
        let type_name = || field.type_name.trim_start_matches('.').to_owned();
        let kind = match field.kind {
            1 => Type::Double,
            2 => Type::Float,
            3 | 5 => Type::Signed,
            4 | 13 => Type::Unsigned,
            6 => Type::Fixed64,
            8 => Type::Bool,
            9 => Type::String,
            11 => Type::Message(type_name()),
            12 => Type::Bytes,
            14 => Type::Enum(type_name()),
            18 => Type::Sint64,
            other => panic!("the field {} has the type {other}, which has no JSON form yet", field.name),
        };
        let is_repeated = field.label == LABEL_REPEATED;
        let is_optional = !is_proto3 || field.oneof_index.is_some() || matches!(kind, Type::Message(_));
        Member {
            number: field.number,
            key: json_key(&field.name, &field.json_name),
            kind,
            is_repeated,
            has_presence: is_optional && !is_repeated,
            json: field.options.and_then(|options| options.json).unwrap_or_default(),
        }
    }
}

/// The fields of a message.
#[derive(Debug)]
pub(crate) struct Layout {
    /// In the order of their numbers.
    pub members: Vec<Member>,
    /// Whether the message is the key and the value of a map.
    pub is_map_entry: bool,
}

/// The encoded descriptors by their full names, each with a place for its decoded form.
#[derive(Default)]
struct Index {
    messages: BTreeMap<String, IndexedMessage>,
    enums: BTreeMap<String, IndexedEnum>,
}

struct IndexedMessage {
    encoded: Bytes,
    is_proto3: bool,
    layout: OnceLock<Layout>,
}

struct IndexedEnum {
    encoded: Bytes,
    words: OnceLock<Vec<(i32, String)>>,
}

fn decode<M: Message + Default>(encoded: &Bytes) -> M {
    M::decode(encoded.clone()).expect("the descriptors are valid")
}

impl Index {
    fn add_messages(&mut self, scope: &str, messages: Vec<Bytes>, is_proto3: bool) {
        for encoded in messages {
            let outline: MessageOutline = decode(&encoded);
            let name = [scope, ".", &outline.name].concat();
            self.add_messages(&name, outline.nested, is_proto3);
            self.messages.insert(name, IndexedMessage { encoded, is_proto3, layout: OnceLock::new() });
        }
    }
}

static INDEX: LazyLock<Index> = LazyLock::new(|| {
    let mut index = Index::default();
    for file in decode::<FileSet>(&Bytes::from_static(DESCRIPTORS)).files {
        index.add_messages(&file.package, file.messages, file.syntax == "proto3");
        for encoded in file.enums {
            let name = [&file.package, ".", &decode::<Named>(&encoded).name].concat();
            index.enums.insert(name, IndexedEnum { encoded, words: OnceLock::new() });
        }
    }
    index
});

/// Returns the layout of the message with this full name, if the schema has it.
pub(crate) fn message(name: &str) -> Option<&'static Layout> {
    let IndexedMessage { encoded, is_proto3, layout } = INDEX.messages.get(name)?;
    Some(layout.get_or_init(|| {
        let MessageType { fields, options } = decode(encoded);
        let mut members = Vec::from_iter(fields.into_iter().map(|field| Member::new(field, *is_proto3)));
        members.sort_by_key(|member| member.number);
        Layout { members, is_map_entry: options.is_some_and(|options| options.map_entry) }
    }))
}

/// Returns the numbers and the words of the enum with this full name.
fn words(enumeration: &str) -> &'static [(i32, String)] {
    let Some(IndexedEnum { encoded, words }) = INDEX.enums.get(enumeration) else { return &[] };
    words.get_or_init(|| {
        let EnumType { name, values } = decode(encoded);
        values.iter().filter_map(|value| Some((value.number, word(&name, &value.name)?))).collect()
    })
}

/// Returns the word for a value of the enum with this full name.
pub(crate) fn word_of(enumeration: &str, number: i32) -> Option<&'static str> {
    words(enumeration).iter().find(|(known, _)| *known == number).map(|(_, word)| word.as_str())
}

/// Returns the value for a word of the enum with this full name.
pub(crate) fn parse_word(enumeration: &str, text: &str) -> Result<i32, String> {
    let words = words(enumeration);
    words.iter().find(|(_, word)| word == text).map(|(number, _)| *number).ok_or_else(|| {
        format!("expected one of {}", Vec::from_iter(words.iter().map(|(_, word)| word.as_str())).join(", "))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reflect::{Kind, POOL, fields};

    #[test]
    fn every_message_agrees_with_the_whole_schema() {
        for descriptor in POOL.all_messages().filter(|known| known.package_name().starts_with("blockd.")) {
            let layout = message(descriptor.full_name()).unwrap();
            assert_eq!(layout.is_map_entry, descriptor.is_map_entry());
            assert_eq!(layout.members.len(), fields(&descriptor).len());
            for (member, field) in layout.members.iter().zip(fields(&descriptor)) {
                let known = &field.descriptor;
                let name = known.full_name();
                assert_eq!(member.number, known.number(), "{name}");
                assert_eq!((&member.key, &member.json), (&field.key, &field.json), "{name}");
                assert_eq!(member.is_repeated, known.is_list() || known.is_map(), "{name}");
                assert_eq!(member.has_presence, known.supports_presence(), "{name}");
                match known.kind() {
                    Kind::Message(inner) => assert_eq!(member.kind, Type::Message(inner.full_name().into())),
                    Kind::Enum(all) => {
                        assert_eq!(member.kind, Type::Enum(all.full_name().into()));
                        for value in all.values() {
                            let expected = word(all.name(), value.name());
                            assert_eq!(word_of(all.full_name(), value.number()), expected.as_deref());
                        }
                    }
                    _ => {}
                }
            }
        }
    }
}
