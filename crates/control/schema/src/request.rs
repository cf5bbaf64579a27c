//! An administrative request of any type, with the objects and the audit text that its annotations yield.

use crate::calls::{self, Call, Method, Route};
use crate::json::write_scalar;
use crate::layout::word_of;
use crate::reflect::{Field, descriptor, fields};
use crate::v1::{ObjectType, SnapshotName};
use errors::{ErrorCode, Failure};
use prost::Message;
use prost::bytes::Bytes;
use prost_reflect::{DynamicMessage, ReflectMessage, Value};
use proto::{JobId, RequestId};
use std::fmt;

/// An object that a request names. `ObjectType` in `options.proto` describes the kinds.
#[derive(Clone, PartialEq, Eq, Debug)]
#[expect(missing_docs, reason = "the schema documents the kinds")]
pub enum Object {
    Volume(String),
    NewName(String),
    Trashed(String),
    Job(JobId),
    Project(String),
    ClusterWide,
}

/// A well-formed request of an administrative call.
#[derive(Clone)]
pub struct Request {
    call: &'static Call,
    body: Bytes,
    id: Option<RequestId>,
    as_holder: bool,
    summary: Summary,
}

impl Request {
    /// Returns the request that a client sends for `message`.
    ///
    /// # Panics
    ///
    /// Panics if the request ID is neither empty nor 16 bytes long. Use [`Request::decode`] for a client's input.
    #[must_use]
    pub fn new<M: Method>(_: M, message: M::Request) -> Request {
        Request::decode(&calls::all()[M::NAME], message.encode_to_vec().into()).expect("the request is valid")
    }

    /// Parses the encoded request of `call`.
    ///
    /// # Errors
    ///
    /// Fails if the message or its request ID is malformed.
    pub fn decode(call: &'static Call, body: Bytes) -> Result<Request, Failure> {
        let mut message = DynamicMessage::decode(call.method.input(), body)
            .map_err(|error| malformed(&error.to_string()))?;
        let id = match message.get_field_by_name("request_id").as_deref() {
            Some(Value::Bytes(bytes)) if !bytes.is_empty() => {
                Some(RequestId(parse_id("the request id", bytes)?))
            }
            _ => None,
        };
        let as_holder =
            message.get_field_by_name("as_holder").is_some_and(|value| value.as_bool() == Some(true));
        // The handler uses another decoder, which refuses some input that this one accepts. It gets only the fields that
        // were understood here, so it can neither fail nor see other objects than those that are checked.
        drop_unknown_fields(&mut message);
        let body = message.encode_to_vec().into();
        let mut summary = Summary::of(&message);
        summary.add_switches_that_are_off(call, &message);
        Ok(Request { call, body, id, as_holder, summary })
    }

    /// Replaces the ID by which the leader recognizes a retry.
    #[must_use]
    pub fn with_id(self, id: Option<RequestId>) -> Request {
        Request { id, ..self }
    }

    /// Returns the message, if this is a request of the call `M`.
    #[must_use]
    pub fn get<M: Method>(&self, _: M) -> Option<M::Request> {
        if self.name() == M::NAME { M::Request::decode(&*self.body).ok() } else { None }
    }

    /// Returns the call's declaration.
    #[must_use]
    pub fn call(&self) -> &'static Call {
        self.call
    }

    /// Returns the call's name, such as `CreateVolume`.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.call.method.name()
    }

    /// Returns the ID that the client has chosen.
    #[must_use]
    pub fn id(&self) -> Option<RequestId> {
        self.id
    }

    /// Returns whether the message has the field `as_holder`, and sets it.
    #[must_use]
    pub fn is_from_holder(&self) -> bool {
        self.as_holder
    }

    /// Returns the objects that the request names.
    #[must_use]
    pub fn objects(&self) -> &[Object] {
        &self.summary.objects
    }

    /// Returns the names of the objects, separated by spaces.
    #[must_use]
    pub fn audit_object(&self) -> String {
        self.summary.names.join(" ")
    }

    /// Returns the other fields that are set, without the values of secrets.
    #[must_use]
    pub fn audit_detail(&self) -> String {
        self.summary.details().join(" ")
    }
}

impl fmt::Debug for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}({})", self.name(), self.summary.text())
    }
}

fn drop_unknown_fields(message: &mut DynamicMessage) {
    message.take_unknown_fields().for_each(drop);
    for (_, value) in message.fields_mut() {
        match value {
            Value::Message(inner) => drop_unknown_fields(inner),
            Value::List(list) => {
                list.iter_mut().filter_map(Value::as_message_mut).for_each(drop_unknown_fields)
            }
            Value::Map(map) => {
                map.values_mut().filter_map(Value::as_message_mut).for_each(drop_unknown_fields)
            }
            _ => {}
        }
    }
}

/// Returns the failure of a request whose fields are unreadable, missing or contradictory.
#[must_use]
pub fn malformed(cause: &str) -> Failure {
    Failure::new(ErrorCode::MALFORMED_REQUEST, "the request is malformed")
        .cause(cause)
        .fix("correct the request")
}

/// Parses a big-endian ID. `field` names it in the error.
///
/// # Errors
///
/// Fails unless there are 16 bytes.
pub fn parse_id(field: &str, bytes: &[u8]) -> Result<u128, Failure> {
    let invalid = |_| malformed(&format!("{field} must be 16 bytes long"));
    bytes.try_into().map(u128::from_be_bytes).map_err(invalid)
}

/// Describes a generated message without the values of its secrets.
pub(crate) fn without_secrets<M: prost::Name>(message: &M) -> String {
    let dynamic = DynamicMessage::decode(descriptor::<M>(), &*message.encode_to_vec());
    Summary::of(&dynamic.expect("the message matches its descriptor")).text()
}

#[derive(Clone, Default)]
struct Summary {
    objects: Vec<Object>,
    names: Vec<String>,
    arguments: Vec<String>,
    /// The arguments from lists and maps, of which a client can send any number.
    elements: Vec<String>,
}

impl Summary {
    fn of(message: &DynamicMessage) -> Summary {
        let mut summary = Summary::default();
        summary.add_message("", message);
        summary
    }

    /// Orders the arguments for the audit log, which cuts a long text off. Neither a long value nor many labels may
    /// push a flag such as `discard` beyond that point.
    fn details(&self) -> Vec<String> {
        let mut groups = [self.arguments.clone(), self.elements.clone()];
        for group in &mut groups {
            group.sort_by(|a, b| a.len().cmp(&b.len()).then_with(|| a.cmp(b)));
        }
        groups.concat()
    }

    /// Adds the flags for which `false` is a choice. Otherwise, the end of a drain would read like its start.
    fn add_switches_that_are_off(&mut self, call: &Call, message: &DynamicMessage) {
        for field in fields(&message.descriptor()) {
            let is_set_by = |route: &Route| route.fixed.get(&field.key).is_some_and(|value| value == "true");
            let is_switch =
                field.json.required || field.json.default == "true" || call.routes.iter().any(is_set_by);
            if is_switch && message.get_field(&field.descriptor).as_bool() == Some(false) {
                self.add_argument(&field.key, "false");
            }
        }
    }

    fn text(&self) -> String {
        [self.names.as_slice(), &self.details()].concat().join(" ")
    }

    fn add_message(&mut self, prefix: &str, message: &DynamicMessage) {
        for field in fields(&message.descriptor()) {
            if message.has_field(&field.descriptor) && field.descriptor.name() != "request_id" {
                let first = self.arguments.len();
                self.add_value(prefix, field, &message.get_field(&field.descriptor));
                if field.descriptor.is_list() || field.descriptor.is_map() {
                    self.elements.extend(self.arguments.drain(first..));
                }
            }
        }
    }

    fn add_value(&mut self, prefix: &str, field: &Field, value: &Value) {
        let key = format!("{prefix}{}", field.key);
        match value {
            _ if field.is_secret => self.arguments.push(format!("{key}=(secret)")),
            Value::List(elements) => {
                elements.iter().for_each(|element| self.add_value(prefix, field, element))
            }
            _ if field.object != ObjectType::Unspecified => self.add_object(field, value),
            // Its bytes may contain secrets.
            Value::Message(inner) if inner.descriptor().full_name() == "google.protobuf.Any" => {
                self.arguments.push(key);
            }
            Value::Message(inner) if field.json.flatten => self.add_message(prefix, inner),
            Value::Message(inner) => self.add_message(&format!("{key}."), inner),
            Value::Map(entries) => {
                for (name, value) in entries {
                    let key = format!("{key}.{}", quoted(name.as_str().unwrap_or_default()));
                    match value {
                        Value::Message(inner) => self.add_message(&format!("{key}."), inner),
                        _ => self.add_argument(&key, &text(field, value)),
                    }
                }
            }
            Value::Bool(true) => self.arguments.push(key),
            _ => self.add_argument(&key, &text(field, value)),
        }
    }

    fn add_argument(&mut self, key: &str, value: &str) {
        self.arguments.push(format!("{key}={}", quoted(value)));
    }

    fn add_object(&mut self, field: &Field, value: &Value) {
        let snapshot = value.as_message().and_then(|name| name.transcode_to::<SnapshotName>().ok());
        let name = snapshot.as_ref().map_or_else(|| text(field, value), |name| name.volume.clone());
        self.names.push(snapshot.map_or_else(|| name.clone(), |full| format!("{name}@{}", full.snapshot)));
        self.objects.push(match field.object {
            ObjectType::Volume => Object::Volume(name),
            ObjectType::NewName => Object::NewName(name),
            ObjectType::Trashed => Object::Trashed(name),
            ObjectType::Job => Object::Job(JobId(value.as_u64().unwrap_or_default())),
            ObjectType::Project => Object::Project(name),
            ObjectType::ClusterWide | ObjectType::Unspecified => Object::ClusterWide,
        });
    }
}

/// Quotes a client's text if it has spaces, because a part of it could otherwise pass for another argument.
fn quoted(text: &str) -> String {
    if text.contains(char::is_whitespace) { format!("{text:?}") } else { text.into() }
}

/// Returns a scalar as JSON shows it, but without quotes.
fn text(field: &Field, value: &Value) -> String {
    let json = match (field.descriptor.kind().as_enum(), value.as_enum_number()) {
        (Some(all), Some(number)) => word_of(all.full_name(), number).into(),
        _ => write_scalar(&field.json, value),
    };
    match json {
        serde_json::Value::String(text) => text,
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{rpc, v1};
    use prost::encoding::{self, WireType};

    fn decode<M: Method>(_: M, body: Vec<u8>) -> Result<Request, Failure> {
        Request::decode(&calls::all()[M::NAME], body.into())
    }

    fn snapshot_of(volume: &str) -> SnapshotName {
        SnapshotName { volume: volume.into(), snapshot: "s".into() }
    }

    /// Encodes an unknown field that has a number within `depth` groups.
    fn nested_groups(depth: usize) -> Vec<u8> {
        const UNKNOWN: u32 = 999;
        let mut bytes = Vec::new();
        for _ in 0..depth {
            encoding::encode_key(UNKNOWN, WireType::StartGroup, &mut bytes);
        }
        encoding::uint32::encode(UNKNOWN, &1, &mut bytes);
        for _ in 0..depth {
            encoding::encode_key(UNKNOWN, WireType::EndGroup, &mut bytes);
        }
        bytes
    }

    #[test]
    fn the_handler_can_decode_every_request_that_was_accepted() {
        // Both decoders stop at a depth of 100, but only the generated one counts the innermost number.
        let mut within_a_name = Vec::new();
        encoding::bytes::encode(1, &nested_groups(99), &mut within_a_name);
        for body in [nested_groups(100), within_a_name] {
            assert!(v1::CreateSnapshotsRequest::decode(body.as_slice()).is_err());
            let request = decode(rpc::CreateSnapshots, body).unwrap();
            assert!(request.get(rpc::CreateSnapshots).is_some());
        }
    }

    #[test]
    fn a_name_that_is_sent_twice_is_checked_as_the_handler_sees_it() {
        let encode = |volume: &str| {
            v1::ProtectSnapshotRequest { name: Some(snapshot_of(volume)), ..Default::default() }
                .encode_to_vec()
        };
        let request = decode(rpc::ProtectSnapshot, [encode("lab/v"), encode("other/v")].concat()).unwrap();
        assert_eq!(request.objects(), [Object::Volume("other/v".into())]);
        assert_eq!(request.get(rpc::ProtectSnapshot).unwrap().name, Some(snapshot_of("other/v")));
    }

    #[test]
    fn a_request_id_is_absent_or_has_16_bytes() {
        let with_length = |length: usize| {
            let message = v1::DeleteVolumeRequest { request_id: vec![0xff; length], ..Default::default() };
            decode(rpc::DeleteVolume, message.encode_to_vec())
        };
        assert_eq!(with_length(0).unwrap().id(), None);
        assert_eq!(with_length(16).unwrap().id(), Some(RequestId(u128::MAX)));
        assert_eq!(with_length(15).unwrap_err().code, ErrorCode::MALFORMED_REQUEST);
    }

    #[test]
    fn the_audit_text_has_the_objects_and_the_fields_that_are_set() {
        let message = v1::CreateSnapshotsRequest {
            names: vec![snapshot_of("a"), snapshot_of("lab/b")],
            labels: [("k".to_owned(), "v".to_owned())].into(),
            protect_until_ms: 7,
            request_id: vec![1; 16],
            ..Default::default()
        };
        let request = Request::new(rpc::CreateSnapshots, message);
        assert_eq!(request.objects(), [Object::Volume("a".into()), Object::Volume("lab/b".into())]);
        assert_eq!(request.audit_object(), "a@s lab/b@s");
        assert_eq!(request.audit_detail(), "protect_until_ms=7 labels.k=v");

        let request = Request::new(rpc::CancelJob, v1::CancelJobRequest { id: 7, ..Default::default() });
        assert_eq!(request.objects(), [Object::Job(JobId(7))]);
        assert_eq!(request.audit_object(), "j7");
    }

    #[test]
    fn the_end_of_a_drain_does_not_read_like_its_start() {
        for (drain, detail) in [(true, "drain"), (false, "drain=false")] {
            let message = v1::DrainNodeRequest { drain, ..Default::default() };
            assert_eq!(Request::new(rpc::DrainNode, message).audit_detail(), detail);
        }
    }

    #[test]
    fn a_label_cannot_pass_for_another_argument() {
        let labels = [("a now b".to_owned(), "c now".to_owned())].into();
        let message = v1::CreateSnapshotsRequest { labels, ..Default::default() };
        assert_eq!(Request::new(rpc::CreateSnapshots, message).audit_detail(), r#"labels."a now b"="c now""#);
    }

    #[test]
    fn a_long_argument_does_not_push_a_flag_out_of_the_audit_log() {
        let force = "x".repeat(crate::audit::TEXT_MAX);
        let message = v1::DeleteVolumeRequest { force, now: true, ..Default::default() };
        let detail = Request::new(rpc::DeleteVolume, message).audit_detail();
        let entry = crate::audit::Entry { detail, ..Default::default() }.sanitized();
        assert!(entry.detail.starts_with("now force=xxx"), "{}", entry.detail);
    }

    #[test]
    fn secrets_appear_neither_in_the_audit_text_nor_in_debug_output() {
        let credentials = v1::S3Credentials { secret_access_key: "hunter2".into(), ..Default::default() };
        let access = v1::RepositoryAccess {
            url: "s3://ann:hunter2@bucket".into(),
            key: "hunter2".into(),
            credentials: Some(credentials),
            ..Default::default()
        };
        let message = v1::AddRepositoryRequest { access: Some(access), ..Default::default() };
        let request = Request::new(rpc::AddRepository, message.clone());
        for text in [request.audit_detail(), format!("{request:?}"), format!("{message:?}")] {
            assert!(text.contains("key=(secret)"), "{text}");
            assert!(!text.contains("hunter2"), "{text}");
        }
    }
}
