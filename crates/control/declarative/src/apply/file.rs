//! The configuration file. `apply` reads these types and `config export` writes them.

use super::protection::PlanEntry;
use super::sections::{Cache, Lifecycle, Storage};
use super::shares::ShareEntry;
use errors::{ErrorCode, Failure};
use proto::text::parse_typed_size;
use schema::properties::Property;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_saphyr::{SnippetMode, Spanned, UserMessageFormatter};
use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Deref;

/// The version of the format.
pub const SCHEMA: &str = "config/1";
/// The deepest nesting of maps and lists. The parser is recursive.
const DEPTH_MAX: usize = 16;
/// metad refuses shorter names already. Each step of a volume copies its name, so the plan needs a limit of its own.
const VOLUME_NAME_MAX: usize = 512;

/// A scalar of the file, and its line. Comparisons ignore the line.
#[derive(Clone, Debug)]
pub struct Text {
    text: String,
    /// Counts from 1. It is 0 if the text is not from a file.
    pub line: u64,
}

impl Text {
    pub fn new(text: impl Into<String>) -> Text {
        Text { text: text.into(), line: 0 }
    }

    /// Returns the error for a mistake in this scalar.
    pub fn invalid(&self, message: impl Into<String>) -> Problem {
        invalid(self.line, message)
    }

    /// Parses the scalar as a number of bytes.
    pub fn size(&self) -> Result<u64, Problem> {
        parse_typed_size(self).map_err(|error| self.invalid(error.to_string()))
    }
}

impl Deref for Text {
    type Target = str;

    fn deref(&self) -> &str {
        &self.text
    }
}

impl Borrow<str> for Text {
    fn borrow(&self) -> &str {
        self
    }
}

impl fmt::Display for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self)
    }
}

impl PartialEq for Text {
    fn eq(&self, other: &Text) -> bool {
        self.text == other.text
    }
}

impl Eq for Text {}

impl PartialOrd for Text {
    fn partial_cmp(&self, other: &Text) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Text {
    fn cmp(&self, other: &Text) -> Ordering {
        self.text.cmp(&other.text)
    }
}

impl<'de> Deserialize<'de> for Text {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Text, D::Error> {
        let spanned = Spanned::<String>::deserialize(deserializer)?;
        Ok(Text { line: spanned.referenced.line(), text: spanned.value })
    }
}

impl Serialize for Text {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self)
    }
}

/// An error about one line of the file.
#[derive(Debug)]
pub struct Problem {
    pub line: u64,
    pub error: Box<Failure>,
}

impl Problem {
    pub fn new(line: u64, error: Failure) -> Problem {
        Problem { line, error: Box::new(error) }
    }

    /// Returns the error with a message that begins with `FILE:LINE: `.
    pub fn in_file(self, file: &str) -> Failure {
        Failure { message: format!("{file}:{}: {}", self.line, self.error.message), ..*self.error }
    }
}

/// Returns the error for a mistake in this line of the file.
pub fn invalid(line: u64, message: impl Into<String>) -> Problem {
    let fix = "correct the file; docs/reference/formats.md describes its format";
    Problem::new(line, Failure::new(ErrorCode::INVALID_APPLY_FILE, message).fix(fix))
}

/// Formats a size in the largest binary unit that divides it.
pub fn size_text(bytes: u64) -> String {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    let (shift, unit) =
        units.into_iter().find(|(shift, _)| bytes.trailing_zeros() >= *shift).unwrap_or((0, "B"));
    format!("{}{unit}", bytes >> shift)
}

/// Keys and values in the syntax of the command line. metad validates them.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(transparent)]
pub struct Properties(pub BTreeMap<Text, Text>);

impl Properties {
    pub fn get(&self, key: &str) -> Option<&Text> {
        self.0.get(key)
    }

    pub fn set(&mut self, key: &str, value: impl Into<String>) {
        self.0.insert(Text::new(key), Text::new(value));
    }

    pub fn to_strings(&self) -> BTreeMap<String, String> {
        self.0.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect()
    }

    /// Refuses the spellings that metad accepts in a request, but that describe no state.
    fn check(&self) -> Result<(), Problem> {
        for (key, value) in &self.0 {
            if key.contains('-') {
                return Err(key.invalid(format!("write {key} as {}", key.replace('-', "_"))));
            } else if matches!(&**value, "" | "inherit") {
                return Err(key.invalid(format!("{key} needs a value; to inherit it, remove the key")));
            }
        }
        Ok(())
    }
}

impl Serialize for Properties {
    /// Writes numbers without quotes.
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(key, text)| {
            let number = text.parse::<u64>().ok().filter(|number| number.to_string() == **text);
            (key, number.map_or(serde_json::Value::from(&**text), serde_json::Value::from))
        }))
    }
}

/// Returns whether two values of the property `key` mean the same, like `1G` and `1024MiB`. A value that this
/// function cannot parse counts as different, so that metad gets to refuse it.
pub fn is_same_value(key: &str, a: &str, b: &str) -> bool {
    let parse = |text| Property::named(key)?.parse(text);
    a == b || parse(a).is_some_and(|a| Some(a) == parse(b))
}

/// The whole file. The sections are in the order in which they are applied.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct File {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schema: Option<Text>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub pools: BTreeMap<Text, Pool>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub classes: BTreeMap<Text, Properties>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub projects: BTreeMap<Text, Properties>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub plans: BTreeMap<Text, PlanEntry>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub volumes: BTreeMap<Text, Volume>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub storage: Option<Storage>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cache: Option<Cache>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lifecycle: Option<Lifecycle>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Pool {
    /// Each is `NODE:PATH` or a drive's ID.
    pub drives: Vec<Text>,
}

/// A volume. A field that is `None` leaves that aspect of an existing volume alone.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Volume {
    pub size: Text,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub class: Option<Text>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub properties: Option<Properties>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub labels: Option<BTreeMap<String, String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub chunk_size: Option<Text>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub write_through: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fail_when_degraded: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub share: Option<ShareEntry>,
}

impl Volume {
    pub fn property(&self, key: &str) -> Option<&Text> {
        self.properties.as_ref()?.get(key)
    }

    /// Parses `copies` or `min_in_sync`. It refuses 0, which metad would take for its default.
    pub fn count(&self, key: &str) -> Result<Option<u32>, Problem> {
        let parse = |text: &Text| {
            let number = text.parse().ok().filter(|number| *number > 0);
            number.ok_or_else(|| text.invalid(format!("{key} must be a positive number")))
        };
        self.property(key).map(parse).transpose()
    }

    fn check(&self) -> Result<(), Problem> {
        self.properties.iter().try_for_each(Properties::check)?;
        if let Some(value) = self.property("class") {
            return Err(value.invalid("instead of the property class, use the volume's field class"));
        }
        // With a minimum alone, metad would ignore the copies of the class or project.
        match self.property("min_in_sync") {
            Some(value) if self.property("copies").is_none() => {
                Err(value.invalid("min_in_sync requires copies"))
            }
            _ => Ok(()),
        }
    }
}

impl File {
    /// Parses YAML or JSON, and makes the checks that need no cluster.
    pub fn parse(text: &str) -> Result<File, Problem> {
        File::parse_within(text, serde_saphyr::budget! { max_depth: DEPTH_MAX })
    }

    /// Like [`File::parse`], with limits that bound the memory of the file and of its plan. They also count the
    /// expansions of aliases. A volume with a few properties has about 15 nodes.
    pub fn parse_untrusted(text: &str) -> Result<File, Problem> {
        let budget = serde_saphyr::budget! {
            max_depth: DEPTH_MAX,
            max_nodes: 50_000,
            max_recorded_anchor_events: 100_000,
            max_total_scalar_bytes: 2 << 20,
            max_recorded_anchor_bytes: 2 << 20,
        };
        File::parse_within(text, budget)
    }

    fn parse_within(text: &str, budget: Option<serde_saphyr::Budget>) -> Result<File, Problem> {
        // An empty input is more likely a failed command in a pipe than a wish for no change.
        if text.trim().is_empty() {
            return Err(invalid(1, "the file is empty"));
        }
        let options =
            serde_saphyr::options! { budget: budget, strict_booleans: true, reject_unsupported_tags: true };
        let mut file: File = serde_saphyr::from_str_with_options(text, options).map_err(|error| {
            let options =
                serde_saphyr::render_options! { formatter: &UserMessageFormatter, snippets: SnippetMode::Off };
            let message = error.render_with_options(options);
            let Some(at) = error.location() else { return invalid(1, message) };
            invalid(at.line(), message.replace(&format!(" at line {}, column {}", at.line(), at.column()), ""))
        })?;
        if let Some(schema) = file.schema.as_ref().filter(|schema| ***schema != *SCHEMA) {
            return Err(schema.invalid(format!("unknown schema {schema}; this release reads {SCHEMA}")));
        }
        super::sections::expand_types(&mut file)?;
        file.classes.values().chain(file.projects.values()).try_for_each(Properties::check)?;
        if let Some(name) = file.volumes.keys().find(|name| name.len() > VOLUME_NAME_MAX) {
            return Err(name.invalid("the name of the volume is too long"));
        }
        file.volumes.values().try_for_each(Volume::check)?;
        Ok(file)
    }

    pub fn to_yaml(&self) -> String {
        serde_saphyr::to_string(self).expect("the file consists of maps, lists and scalars")
    }
}
