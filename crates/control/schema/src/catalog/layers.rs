//! The rules of inheritance. A volume's own value comes first, then that of its class, then that of its project. For
//! a [limit](Property::is_limit), the lower of the last two applies, so that choosing a class cannot lift a project's
//! limit.

use crate::properties::{Properties, Property, Value};
use proto::qos::Limits;
use std::borrow::Cow;
use std::fmt;

/// The origin of a volume's value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Source {
    /// Nothing sets the property.
    Default,
    /// The volume itself.
    Local,
    /// The class with this name.
    Class(String),
    /// The project with this name.
    Project(String),
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Source::Default => f.write_str("default"),
            Source::Local => f.write_str("local"),
            Source::Class(name) => write!(f, "class {name}"),
            Source::Project(name) => write!(f, "project {name}"),
        }
    }
}

/// The objects from which one volume gets its properties.
pub struct Layers<'a> {
    local: Option<&'a Properties>,
    class: Option<(&'a str, Cow<'a, Properties>)>,
    project: Option<(&'a str, &'a Properties)>,
}

impl<'a> Layers<'a> {
    /// Combines a volume's own properties with the names and the properties of its class and its project.
    pub fn new(
        local: Option<&'a Properties>,
        class: Option<(&'a str, Cow<'a, Properties>)>,
        project: Option<(&'a str, &'a Properties)>,
    ) -> Self {
        Layers { local, class, project }
    }

    /// Returns the effective value and its origin, if anything sets the property.
    pub fn get(&self, property: Property) -> Option<(&Value, Source)> {
        if let Some(value) = self.local.and_then(|local| local.get(&property)) {
            return Some((value, Source::Local));
        }
        let class = self
            .class
            .as_ref()
            .and_then(|(name, all)| Some((all.get(&property)?, Source::Class((*name).into()))));
        let project =
            self.project.and_then(|(name, all)| Some((all.get(&property)?, Source::Project(name.into()))));
        let rank = |(value, _): &(&Value, Source)| match value.number() {
            _ if !property.is_limit() => 0,
            // Without a burst, a volume is the most restricted, unlike without any other limit.
            None if property == Property::Burst => 0,
            number => number.unwrap_or(u64::MAX),
        };
        class.into_iter().chain(project).min_by_key(rank)
    }

    /// Returns the project or class that requires encryption, if there is one.
    pub fn requirement(&self) -> Option<Source> {
        let project = self.project.filter(|(_, all)| is_required(all));
        let class = self.class.as_ref().filter(|(_, all)| is_required(all));
        project
            .map(|(name, _)| Source::Project(name.into()))
            .or(class.map(|(name, _)| Source::Class((*name).into())))
    }

    /// Returns the limits on the volume's I/O. Those of a Kubernetes claim can only lower the others.
    pub fn limits(&self) -> Limits {
        let number = |property: Property| self.number(property).map(|(number, _)| number);
        let lower = |a, b| number(a).into_iter().chain(number(b)).min().unwrap_or(0);
        let iops = lower(Property::Iops, Property::ClaimIops);
        let bytes_per_second = lower(Property::Throughput, Property::ClaimThroughput);
        let is_throttled = number(Property::Iops).or(number(Property::Throughput)).is_some();
        let allowed_ms = number(Property::Burst).unwrap_or(0);
        let burst_ms = match self.get(Property::ClaimBurst).map(|(value, _)| value.number().unwrap_or(0)) {
            _ if iops == 0 && bytes_per_second == 0 => 0,
            Some(chosen_ms) if is_throttled => chosen_ms.min(allowed_ms),
            chosen_ms => chosen_ms.unwrap_or(allowed_ms),
        };
        Limits { iops, bytes_per_second, burst_ms }
    }

    /// Like [`Layers::get`], if the value is a number.
    pub fn number(&self, property: Property) -> Option<(u64, Source)> {
        self.get(property).and_then(|(value, source)| Some((value.number()?, source)))
    }
}

/// The value of `encryption` for plain volumes.
pub const OFF: &str = "off";

/// The value of `encryption` for encrypted volumes.
pub const ON: &str = "on";

/// Like [`ON`], and nothing that inherits the value can override it.
const REQUIRED: &str = "required";

/// Returns whether a class or project with these properties requires encryption.
pub fn is_required(properties: &Properties) -> bool {
    properties.get(&Property::Encryption).and_then(Value::name) == Some(REQUIRED)
}
