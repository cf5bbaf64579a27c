//! Lets this release exchange messages with release 0.1.0, which is necessary while a cluster is being upgraded.
//!
//! That release has strings where this one has enums, and lacks some fields that follow from others. The gRPC codec
//! passes every encoded message through this module, so no other code needs to know the release of its peer.

use crate::reflect::{Field, fields, parse_word, word_of};
use crate::{marks, v1};
use prost::encoding::{self, DecodeContext, WireType};
use prost::{DecodeError, Message};
use prost_reflect::{Kind, MessageDescriptor};
use std::collections::BTreeMap;

type Encoded = Result<Vec<u8>, DecodeError>;

/// Adds to an encoded message the string that release 0.1.0 expects for each enum.
///
/// # Errors
///
/// Fails if the encoding is malformed.
pub fn to_send(message: &MessageDescriptor, encoded: &[u8]) -> Encoded {
    rewrite(message, &convert_marks(message, encoded, add_labels)?, to_send)
}

/// Adds to an encoded message the fields that release 0.1.0 does not send.
///
/// # Errors
///
/// Fails if the encoding is malformed.
pub fn received(message: &MessageDescriptor, encoded: &[u8]) -> Encoded {
    let encoded = convert_marks(message, &rewrite(message, encoded, received)?, remove_labels)?;
    match message.name() {
        "Node" => complete(&encoded, v1::Node::with_state),
        "Snapshot" => complete(&encoded, v1::Snapshot::with_full_name),
        "Drive" => complete(&encoded, drive),
        "Volume" => complete(&encoded, volume),
        "VolumeSummary" => complete(&encoded, summary),
        _ => Ok(encoded),
    }
}

fn complete<M: Message + Default>(encoded: &[u8], complete: impl Fn(M) -> M) -> Encoded {
    Ok(complete(M::decode(encoded)?).encode_to_vec())
}

type Labels = BTreeMap<String, String>;

/// Repeats the marks as labels. Even empty marks are sent, which shows that no other label is meant as a mark.
fn add_labels(labels: &mut Labels, typed: &mut Option<v1::Marks>) {
    labels.extend(marks::encode(Labels::new(), Some(typed.get_or_insert_default())));
}

fn remove_labels(labels: &mut Labels, typed: &mut Option<v1::Marks>) {
    *typed = typed.take().or_else(|| marks::decode(labels)).filter(|marks| *marks != v1::Marks::default());
    let repeated = marks::encode(Labels::new(), typed.as_ref());
    labels.retain(|key, _| !repeated.contains_key(key));
}

/// Applies `convert` to the labels and the marks of a message that has both.
fn convert_marks(
    message: &MessageDescriptor,
    encoded: &[u8],
    convert: fn(&mut Labels, &mut Option<v1::Marks>),
) -> Encoded {
    macro_rules! convert {
        ($type:ident, $labels:ident $(, $removed:ident)?) => {
            complete(encoded, |mut message: v1::$type| {
                convert(&mut message.$labels, &mut message.marks);
                $(
                    let mut removed = message.$removed.drain(..).map(|key| (key, String::new())).collect();
                    convert(&mut removed, &mut message.unmark);
                    message.$removed.extend(removed.into_keys());
                )?
                message
            })
        };
    }
    match message.name() {
        "Snapshot" => convert!(Snapshot, labels),
        "Volume" => convert!(Volume, labels),
        "VolumeSummary" => convert!(VolumeSummary, labels),
        "CreateSnapshotsRequest" => convert!(CreateSnapshotsRequest, labels),
        "LabelSnapshotRequest" => convert!(LabelSnapshotRequest, set, remove),
        "VolumeConfig" => convert!(VolumeConfig, labels, remove_labels),
        _ => Ok(encoded.into()),
    }
}

/// Copies a message, and adds the other form of each enum that was a string. `nested` converts the inner messages.
fn rewrite(
    message: &MessageDescriptor,
    mut rest: &[u8],
    nested: fn(&MessageDescriptor, &[u8]) -> Encoded,
) -> Encoded {
    let fields = fields(message);
    let mut output = Vec::with_capacity(rest.len());
    while !rest.is_empty() {
        let start = rest;
        let (number, wire_type) = encoding::decode_key(&mut rest)?;
        let mut value = rest;
        encoding::skip_field(wire_type, number, &mut rest, DecodeContext::default())?;
        value = &value[..value.len() - rest.len()];
        if wire_type == WireType::LengthDelimited {
            encoding::decode_varint(&mut value)?;
        }

        let is_match =
            |field: &&Field| field.descriptor.number() == number || field.was_string == Some(number);
        if let Some(field) = fields.iter().find(is_match) {
            match (field.descriptor.kind(), wire_type, field.was_string) {
                (Kind::Message(inner), WireType::LengthDelimited, _) => {
                    encoding::bytes::encode(number, &nested(&inner, value)?, &mut output);
                    continue;
                }
                (Kind::Enum(all), WireType::Varint, Some(string_number)) => {
                    let value = i32::try_from(encoding::decode_varint(&mut value)?).unwrap_or(0);
                    encoding::string::encode(
                        string_number,
                        &word_of(&all, value).unwrap_or_default(),
                        &mut output,
                    );
                }
                (Kind::Enum(all), WireType::LengthDelimited, Some(_)) => {
                    // A misspelled word becomes an invalid number, so that it does not count as unspecified.
                    let unknown = if value.is_empty() { 0 } else { -1 };
                    let value = parse_word(&all, &String::from_utf8_lossy(value)).unwrap_or(unknown);
                    encoding::int32::encode(field.descriptor.number(), &value, &mut output);
                }
                _ => {}
            }
        }
        output.extend_from_slice(&start[..start.len() - rest.len()]);
    }
    Ok(output)
}

const DEFAULT_POOL: &str = "default";

/// Replaces a missing name by the node's ID, which every call accepts instead.
fn name_node(name: &mut String, id: u32) {
    if name.is_empty() && id != 0 {
        *name = proto::NodeId(id).to_string();
    }
}

fn drive(drive: v1::Drive) -> v1::Drive {
    if drive.pool.is_empty() { v1::Drive { pool: DEFAULT_POOL.into(), ..drive } } else { drive }
}

fn volume(mut volume: v1::Volume) -> v1::Volume {
    volume.encrypted = !volume.key.is_empty();
    volume.shares.iter_mut().for_each(|share| name_node(&mut share.node_name, share.node));
    volume.migration.iter_mut().for_each(|migration| name_node(&mut migration.node_name, migration.node));
    volume.placement.get_or_insert_with(v1::Placement::unrestricted);
    volume
}

fn summary(mut volume: v1::VolumeSummary) -> v1::VolumeSummary {
    name_node(&mut volume.attached, volume.attached_node);
    volume
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reflect::descriptor;

    /// Some fields of `VolumeSummary` in release 0.1.0.
    #[derive(PartialEq, Message)]
    struct OldVolume {
        #[prost(string, tag = "6")]
        state: String,
        #[prost(uint32, tag = "8")]
        attached_node: u32,
    }

    #[derive(PartialEq, Message)]
    struct OldVolumes {
        #[prost(message, repeated, tag = "1")]
        volumes: Vec<OldVolume>,
    }

    #[test]
    fn both_releases_understand_each_other() {
        let message = descriptor::<v1::Volumes>();
        let receive = |bytes: &[u8]| v1::Volumes::decode(&*received(&message, bytes).unwrap()).unwrap();
        let old = OldVolumes { volumes: vec![OldVolume { state: "degraded".into(), attached_node: 3 }] };
        let new = receive(&old.encode_to_vec());
        assert_eq!((new.volumes[0].state(), &*new.volumes[0].attached), (v1::VolumeState::Degraded, "n3"));

        let sent = to_send(&message, &new.encode_to_vec()).unwrap();
        assert_eq!(OldVolumes::decode(&*sent).unwrap(), old);
        assert_eq!(receive(&sent), new);
        for length in 1..sent.len() {
            assert!(received(&message, &sent[..length]).is_err());
        }
    }
}
