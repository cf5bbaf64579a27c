//! The protobuf encodings of this crate's own types, which `proto/rows/` declares with the option `rust_type`.

use crate::properties::{Property, Value};
use crate::roles::{Rights, Role};
use crate::rows::ValueFields;
use proto::impl_message;

/// The least rights, from which prost begins to decode.
impl Default for Rights {
    fn default() -> Rights {
        Rights::cluster(Role::Nbd)
    }
}

impl_message!(rights: Rights {
    1: string = rights.to_string(), |text: String| *rights = text.parse().ok()?;
});

/// The value from which prost begins to decode.
impl Default for Property {
    fn default() -> Property {
        Property::all().next().expect("the table has rows")
    }
}

impl_message!(property: Property {
    1: string = property.key().to_owned(), |key: String| *property = Property::named(&key)?;
});

impl_message!(value: Value {
    1: message = to_fields(value), |fields: ValueFields| *value = from_fields(fields)?;
});

fn to_fields(value: &Value) -> ValueFields {
    let names = if let Value::Names(names) = value { names.iter().cloned().collect() } else { Vec::new() };
    ValueFields { number: value.number(), name: value.name().map(String::from), names }
}

fn from_fields(fields: ValueFields) -> Option<Value> {
    match (fields.number, fields.name, fields.names.is_empty()) {
        (None, None, true) => Some(Value::None),
        (Some(number), None, true) => Some(Value::Number(number)),
        (None, Some(name), true) => Some(Value::Name(name)),
        (None, None, false) => Some(Value::Names(fields.names.into_iter().collect())),
        _ => None,
    }
}
