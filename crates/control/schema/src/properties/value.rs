//! The values of properties, and their text.

use proto::text::{format_duration, parse_duration, parse_size, parse_typed_size};
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::Duration;

const NAMES_MAX: usize = 64;

/// The value of a property.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Value {
    /// No limit, no class and so on. It overrides an inherited value.
    #[default]
    None,
    /// An amount in the unit of its property.
    Number(u64),
    /// The name of an object, or a keyword.
    Name(String),
    /// At least one name.
    Names(BTreeSet<String>),
}

impl Value {
    /// Returns the value of a [`Syntax::Switch`].
    pub fn switch(is_on: bool) -> Value {
        Value::Name(if is_on { "on" } else { "off" }.into())
    }

    /// Returns the amount, if this is one.
    pub fn number(&self) -> Option<u64> {
        if let Value::Number(number) = self { Some(*number) } else { None }
    }

    /// Returns the name, if this is one.
    pub fn name(&self) -> Option<&str> {
        if let Value::Name(name) = self { Some(name) } else { None }
    }
}

/// The type of a property.
#[derive(Clone, Debug)]
pub enum Syntax {
    /// The name of an object.
    Name,
    /// Up to 64 names with commas between them.
    Names,
    /// One of these words.
    Word(&'static [&'static str]),
    /// `on` or `off`. For YAML files, `true` and `false` mean the same.
    Switch,
    /// A whole number.
    Number(RangeInclusive<u64>),
    /// A number of bytes. A small one needs a unit.
    Size,
    /// A size that is 2 to one of these powers.
    PowerOfTwo(RangeInclusive<u8>),
    /// A number of bytes per second.
    Rate(RangeInclusive<u64>),
    /// A duration, stored in milliseconds.
    Duration(RangeInclusive<u64>),
    /// A number followed by `%`.
    Percent(RangeInclusive<u64>),
}

impl Syntax {
    pub(super) fn parse(&self, text: &str) -> Option<Value> {
        let within =
            |number, range: &RangeInclusive<u64>| range.contains(&number).then_some(Value::Number(number));
        let name = |text: &str| proto::names::check(text).ok().map(|()| text.to_owned());
        match self {
            Syntax::Name => name(text).map(Value::Name),
            Syntax::Names => {
                let names: BTreeSet<String> =
                    text.split(',').map(|one| name(one.trim())).collect::<Option<_>>()?;
                (names.len() <= NAMES_MAX).then_some(Value::Names(names))
            }
            // Backups of 0.2.0 have `failure_domain=node`.
            Syntax::Word(["host", ..]) if text == "node" => Some(Value::Name("host".into())),
            Syntax::Word(words) => words.contains(&text).then(|| Value::Name(text.into())),
            Syntax::Switch => match text {
                "on" | "true" => Some(Value::switch(true)),
                "off" | "false" => Some(Value::switch(false)),
                _ => None,
            },
            Syntax::Number(range) => within(text.parse().ok()?, range),
            Syntax::Size => parse_typed_size(text).ok().map(Value::Number),
            Syntax::PowerOfTwo(powers) => parse_size(text)
                .ok()
                .filter(|size| powers.clone().any(|power| *size == 1 << power))
                .map(Value::Number),
            Syntax::Rate(range) => {
                within(parse_typed_size(text.strip_suffix("/s").unwrap_or(text)).ok()?, range)
            }
            Syntax::Duration(range) => within(parse_duration(text).ok()?.as_millis().try_into().ok()?, range),
            Syntax::Percent(range) => within(text.strip_suffix('%')?.parse().ok()?, range),
        }
    }

    pub(super) fn format(&self, value: &Value) -> String {
        match (self, value) {
            (_, Value::None) => "none".into(),
            (_, Value::Name(name)) => name.clone(),
            (_, Value::Names(names)) => Vec::from_iter(names.iter().map(String::as_str)).join(","),
            (Syntax::Duration(_), Value::Number(ms)) => {
                format_duration(Duration::from_millis(*ms)).replace(' ', "")
            }
            (Syntax::Rate(_), Value::Number(bytes)) => format!("{}/s", exact_size(*bytes)),
            (Syntax::Size | Syntax::PowerOfTwo(_), Value::Number(bytes)) => exact_size(*bytes),
            (Syntax::Percent(_), Value::Number(percent)) => format!("{percent}%"),
            (_, Value::Number(number)) => number.to_string(),
        }
    }
}

/// Formats a size in the largest binary or decimal unit that divides it.
pub fn exact_size(bytes: u64) -> String {
    let units = ["K", "M", "G", "T", "P"].into_iter().zip(1..).flat_map(|(prefix, power)| {
        [(1000_u64.pow(power), format!("{prefix}B")), (1024_u64.pow(power), format!("{prefix}iB"))]
    });
    let unit = units.filter(|(factor, _)| bytes > 0 && bytes.is_multiple_of(*factor)).max();
    unit.map_or_else(|| format!("{bytes}B"), |(factor, name)| format!("{}{name}", bytes / factor))
}
