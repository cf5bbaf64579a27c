//! Checks the rows and the commands against the formats that were recorded for each feature level.
//!
//! The descriptors determine the encoding of a protobuf message, so they are recorded instead of samples. The record is
//! a set of lines. A higher level may add lines, but never change or remove one.

use crate::MetaState;
use crate::exports::projects::level_of;
use crate::registry::REGISTERED;
use crate::stored::DECODER;
use fixtures::{Format, samples};
use prost::Message;
use prost::encoding::{self, WireType};
use proto::compat::{self, SUPPORTED};
use proto::control;
use schema::Any;
use schema::properties::Property;
use schema::reflect::{Kind, MessageDescriptor};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

const FILE: &str = "metadata-schema.txt";
const ADVICE: &str =
    "`cargo xtask fixtures` adds to an unreleased level; see docs/internals/compatibility.md";
const PACKAGES: [&str; 3] = ["blockd.stored", "blockd.rows", "blockd.values"];

/// Returns whether the message can be in the metadata even if no field has its type.
fn is_stored(message: &MessageDescriptor) -> bool {
    let has_option = |name: &str| {
        let option = DECODER.descriptors().get_extension_by_name(name).unwrap();
        message.options().has_extension(&option)
    };
    PACKAGES.contains(&message.package_name())
        || has_option("blockd.v1.stored")
        || has_option("blockd.v1.job_result")
}

/// Adds the lines of a message, and of all types that its fields have.
fn describe(message: &MessageDescriptor, lines: &mut BTreeSet<String>) {
    if !lines.insert(format!("message {}", message.full_name())) {
        return;
    }
    for field in message.fields() {
        let declared = field.field_descriptor_proto();
        let type_name = declared.type_name.as_deref().unwrap_or(declared.r#type().as_str_name());
        let label = declared.label().as_str_name();
        // The name is not encoded, but it reveals that two fields of one type have exchanged their numbers.
        let mut line =
            format!("field {} {} {label} {type_name} {}", message.full_name(), field.number(), field.name());
        if let Some(default) = &declared.default_value {
            line += &format!(" default={default}");
        }
        if let Some(oneof) = field.containing_oneof() {
            line += &format!(" oneof={}", oneof.name());
        }
        lines.insert(line);

        match field.kind() {
            Kind::Message(inner) => describe(&inner, lines),
            Kind::Enum(inner) => {
                let name = inner.full_name();
                lines.insert(format!("enum {name} default={}", inner.default_value().name()));
                for value in inner.values() {
                    lines.insert(format!("value {name} {} {}", value.number(), value.name()));
                }
            }
            _ => {}
        }
    }
}

fn current_format() -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for message in DECODER.descriptors().all_messages() {
        if is_stored(&message) {
            describe(&message, &mut lines);
        }
    }
    lines.extend(MetaState::table_names().iter().map(|name| format!("table {name}")));
    lines.extend(REGISTERED.commands.keys().map(|name| format!("command {name}")));
    lines.extend(Property::all().map(|property| format!("property {}", property.key())));
    lines
}

fn read_format(path: &Path) -> BTreeSet<String> {
    std::fs::read_to_string(path).unwrap().lines().map(String::from).collect()
}

/// Returns the reasons why a build with the `current` format would misread data in the `recorded` one.
fn incompatibilities(recorded: &BTreeSet<String>, current: &BTreeSet<String>) -> Vec<String> {
    let mut found =
        Vec::from_iter(recorded.difference(current).map(|line| format!("changed or removed: {line}")));
    for line in current.difference(recorded) {
        let words = Vec::from_iter(line.split(' '));
        if let ["field", message, _, "LABEL_REQUIRED", ..] = words[..]
            && recorded.contains(&format!("message {message}"))
        {
            found.push(format!("a new field must not be required: {line}"));
        }
    }
    found
}

/// Returns the name of each field within `message` that was not recorded, with an encoding that sets only this field.
fn new_fields(message: &MessageDescriptor, recorded: &BTreeSet<String>) -> Vec<(String, Vec<u8>)> {
    let mut found = Vec::new();
    for field in message.fields() {
        let prefix = format!("field {} {} ", message.full_name(), field.number());
        if !recorded.iter().any(|line| line.starts_with(&prefix)) {
            let wire_type = field.kind().wire_type();
            let zero: &[u8] = match wire_type {
                WireType::SixtyFourBit => &[0; 8],
                WireType::ThirtyTwoBit => &[0; 4],
                // A field without presence is not sent while it is zero.
                WireType::Varint if !field.supports_presence() && !field.is_list() => &[1],
                _ => &[0],
            };
            let mut bytes = Vec::new();
            encoding::encode_key(field.number(), wire_type, &mut bytes);
            bytes.extend(zero);
            found.push((field.full_name().to_owned(), bytes));
        } else if let Kind::Message(inner) = field.kind() {
            for (name, value) in new_fields(&inner, recorded) {
                let mut bytes = Vec::new();
                encoding::bytes::encode(field.number(), &value, &mut bytes);
                found.push((name, bytes));
            }
        }
    }
    found
}

/// Returns the commands and their fields that the leader would propose at `level`, although that level lacks them.
fn proposed_too_early(recorded: &BTreeSet<String>, level: u16) -> Vec<String> {
    let mut found = Vec::new();
    for (command, decode) in &REGISTERED.commands {
        let name = format!("blockd.stored.{command}");
        let additions = if recorded.contains(&format!("command {command}")) {
            new_fields(&DECODER.descriptors().get_message_by_name(&name).unwrap(), recorded)
        } else {
            vec![(name.clone(), Vec::new())]
        };
        for (addition, bytes) in additions {
            // A string is encoded as field 1, which is the type of an `Any`.
            let mut any = Any::decode(format!("/{name}").encode_to_vec().as_slice()).unwrap();
            any.value = bytes.into();
            if decode(&any).expect("zero is a valid value").level().0 <= level {
                found.push(format!("{command}::level must be above {level} for {addition}"));
            }
        }
    }
    found
}

/// Returns the additions that could reach a metad of the `recorded` format, which would stop at them.
fn additions_without_level(
    recorded: &BTreeSet<String>,
    current: &BTreeSet<String>,
    level: u16,
) -> Vec<String> {
    let mut found = proposed_too_early(recorded, level);
    for line in current.difference(recorded) {
        let property = Property::all().find(|property| *line == format!("property {}", property.key()));
        let added_at = property.map_or(SUPPORTED.max, |property| level_of([property].into_iter()));
        if added_at.0 <= level {
            found.push(format!("needs a feature level above {level}: {line}"));
        }
    }
    found
}

#[test]
fn released_rows_and_commands_are_unchanged() {
    let level = SUPPORTED.max.0;
    let current = current_format();
    // An earlier build of this level stops at an addition, but would misread any other change. That needs a new level.
    let has_only_grown =
        |path: &PathBuf| !path.exists() || incompatibilities(&read_format(path), &current).is_empty();
    if let Some(path) = fixtures::unreleased(level, FILE).filter(has_only_grown) {
        std::fs::write(path, String::from_iter(current.iter().map(|line| format!("{line}\n")))).unwrap();
    }
    let files = fixtures::released(FILE);
    let has_newest = files.iter().any(|path| path.ends_with(format!("level-{level}/{FILE}")));
    assert!(has_newest, "level {level} has not recorded {FILE}; run `cargo xtask fixtures`");
    for path in files {
        let recorded = read_format(&path);
        let folder = path.parent().unwrap().file_name().unwrap().to_str().unwrap();
        let recorded_level = folder.strip_prefix("level-").unwrap().parse().unwrap();
        let mut found = incompatibilities(&recorded, &current);
        found.extend(additions_without_level(&recorded, &current, recorded_level));
        assert!(found.is_empty(), "{}: {found:#?}\n{ADVICE}", path.display());
    }
}

#[test]
fn a_format_may_only_gain_messages_and_optional_fields() {
    let full = current_format();
    for (part, may_be_added) in [
        (" blockd.stored.Hold", true),
        (" blockd.v1.VolumeCreated", true),
        (" maintenance_ms", true),
        (" flap_count", false),
        (" PHASE_GROWING", true),
        ("table core.holds", true),
    ] {
        let without = full.iter().filter(|line| !line.contains(part)).cloned().collect();
        assert_eq!(incompatibilities(&without, &full).is_empty(), may_be_added, "{part} is added");
        assert!(!incompatibilities(&full, &without).is_empty(), "{part} is removed");
    }
}

#[test]
fn every_addition_needs_a_higher_level() {
    let full = current_format();
    let newest = SUPPORTED.max.0;
    let before_first = compat::FeatureLevel::FIRST.0 - 1;
    assert!(additions_without_level(&full, &full, newest).is_empty());
    for (part, is_in_command) in [
        ("command JobCancel", true),
        ("field blockd.stored.PropertyEdit 2 ", true),
        ("field blockd.rows.Definition 1 ", false),
        (" PHASE_GROWING", false),
        ("table core.holds", false),
        ("property copies", false),
    ] {
        let without = full.iter().filter(|line| !line.contains(part)).cloned().collect();
        assert!(!additions_without_level(&without, &full, newest).is_empty(), "{part}");
        assert!(additions_without_level(&without, &full, before_first).is_empty(), "{part}");
        assert_eq!(!proposed_too_early(&without, newest).is_empty(), is_in_command, "{part}");
    }
}

/// Rows and commands contain these values in the encoding of the nodes' protocol, which no descriptor shows.
#[test]
fn released_values_of_the_nodes_are_unchanged() {
    macro_rules! check {
        ($name:literal, $type:ty) => {
            Format::<$type>::postcard($name, SUPPORTED.max.0, |bytes| compat::decode(bytes).ok())
                .check_complete(&samples(), |_| SUPPORTED.max.0)
        };
    }
    check!("value-bad-run", control::damage::BadRun);
    check!("value-branch-inventory", proto::inventory::BranchInventory);
    check!("value-build", compat::Build);
    check!("value-chunk-baseline", control::examination::ChunkBaseline);
    check!("value-chunk-change", control::ChunkChange);
    check!("value-client-report", control::clients::ClientReport);
    check!("value-corruption", control::Corruption);
    check!("value-examination-result", control::examination::ExaminationResult);
    check!("value-meta-response", control::MetaResponse);
    check!("value-stored-replica", control::StoredReplica);
    check!("value-volume-ref", control::VolumeRef);
}
