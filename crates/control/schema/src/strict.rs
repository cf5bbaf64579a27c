//! Decodes rows and commands, and refuses whatever this build does not fully understand.
//!
//! prost skips an unknown field, and supplies a default for a missing one. A metad that did so would apply a command
//! differently from the other metads, or would drop a part of a row when it next writes that row.

use crate::Any;
use crate::reflect::POOL;
use prost_reflect::{Cardinality, DescriptorPool, DynamicMessage, FieldDescriptor, ReflectMessage, Value};

/// The deepest nesting of messages. prost's own limit starts again within each `Any`.
const DEPTH_MAX: u32 = 32;

/// Why bytes are not a valid message. The text names types and fields, but never a value.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct Unreadable(pub String);

impl From<prost::DecodeError> for Unreadable {
    fn from(error: prost::DecodeError) -> Unreadable {
        Unreadable(error.to_string())
    }
}

/// A strict decoder for the messages of the schema and of further files.
pub struct Decoder(DescriptorPool);

impl Decoder {
    /// Adds an encoded `FileDescriptorSet`, which may be empty, to the schema.
    ///
    /// # Panics
    ///
    /// Panics if the descriptors are invalid.
    #[must_use]
    pub fn new(descriptors: &[u8]) -> Decoder {
        let mut pool = POOL.clone();
        pool.decode_file_descriptor_set(descriptors).expect("the descriptors are valid");
        Decoder(pool)
    }

    /// Returns the descriptors of all messages that it knows.
    #[must_use]
    pub fn descriptors(&self) -> &DescriptorPool {
        &self.0
    }

    /// Decodes a message.
    ///
    /// # Errors
    ///
    /// Refuses malformed bytes, a missing required field, and an unknown field, enum value or type, at any depth.
    pub fn decode<M: prost::Name + Default>(&self, bytes: &[u8]) -> Result<M, Unreadable> {
        self.check(&M::full_name(), bytes, 0)?;
        Ok(M::decode(bytes)?)
    }

    fn check(&self, name: &str, bytes: &[u8], depth: u32) -> Result<(), Unreadable> {
        let unknown = || Unreadable(format!("the type {name:.100} is unknown"));
        let descriptor = self.0.get_message_by_name(name).ok_or_else(unknown)?;
        self.check_message(&DynamicMessage::decode(descriptor, bytes)?, depth)
    }

    fn check_message(&self, message: &DynamicMessage, depth: u32) -> Result<(), Unreadable> {
        let descriptor = message.descriptor();
        let name = descriptor.full_name();
        if depth > DEPTH_MAX {
            return Err(Unreadable(format!("{name} is nested too deeply")));
        }
        if let Some(field) = message.unknown_fields().next() {
            return Err(Unreadable(format!("field {} of {name} is unknown", field.number())));
        }
        if name == "google.protobuf.Any" {
            let any: Any = message.transcode_to()?;
            return self.check(any.type_name(), &any.value, depth + 1);
        }
        for field in descriptor.fields() {
            if message.has_field(&field) {
                self.check_value(&field, &message.get_field(&field), depth)?;
            } else if field.cardinality() == Cardinality::Required {
                return Err(Unreadable(format!("{} is missing", field.full_name())));
            }
        }
        Ok(())
    }

    fn check_value(&self, field: &FieldDescriptor, value: &Value, depth: u32) -> Result<(), Unreadable> {
        match value {
            Value::Message(inner) => self.check_message(inner, depth + 1),
            Value::List(elements) => elements.iter().try_for_each(|one| self.check_value(field, one, depth)),
            Value::Map(entries) => {
                let field = field.kind().as_message().expect("a map has entries").map_entry_value_field();
                // prost omits a value that equals its default, with all its required fields.
                let mut values = entries.values().filter(|one| !one.is_default_for_field(&field));
                values.try_for_each(|one| self.check_value(&field, one, depth))
            }
            Value::EnumNumber(number)
                if field.kind().as_enum().and_then(|all| all.get_value(*number)).is_none() =>
            {
                Err(Unreadable(format!("the value of {} is unknown", field.full_name())))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::{JobRow, NewEvent, Period};
    use prost::Message;

    #[test]
    fn whatever_prost_would_ignore_is_refused_even_within_an_any() {
        let decoder = Decoder::new(&[]);
        let decode =
            |work: Any| decoder.decode::<JobRow>(&JobRow { work, ..JobRow::default() }.encode_to_vec());
        let period = |bytes: &'static [u8]| {
            let mut any = Any::of(&Period::default());
            any.value = bytes.into();
            any
        };
        let problem = |work| decode(work).unwrap_err().0;
        assert!(decode(period(&[8, 0, 16, 0])).is_ok());
        assert_eq!(problem(period(&[8, 0])), "blockd.rows.Period.end_ms is missing");
        assert_eq!(problem(period(&[8, 0, 16, 0, 24, 0])), "field 3 of blockd.rows.Period is unknown");
        let event = NewEvent { severity: 99, ..NewEvent::default() };
        assert_eq!(problem(Any::of(&event)), "the value of blockd.rows.NewEvent.severity is unknown");
        assert_eq!(problem(Any::of(&true)), "the type google.protobuf.BoolValue is unknown");
    }
}
