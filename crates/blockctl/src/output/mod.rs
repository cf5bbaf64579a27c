//! The result of a command, as text for people and as JSON or YAML for programs.
//!
//! The JSON is an object whose `schema` key names its layout, such as `volume.list/1`. Programs depend on the
//! other keys, so removing or renaming one requires a new schema version. The text may change at any time.

pub mod figures;
mod tables;

use crate::error::exit;
use serde_json::{Map, Value, json};

pub use figures::lasting;
pub use os::local_time::{format_date, localize, time_of_day};
pub use os::wall_ms as now_ms;
pub use proto::text::{approximate_duration, count, drive_id, exact_size, list, text_if};
pub use tables::{details, partial_table, table};

/// The values of `--format`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, clap::ValueEnum)]
pub enum Format {
    #[default]
    Table,
    Json,
    Yaml,
}

impl Format {
    /// Finds the value of `--format` in a command line that could not be parsed.
    pub fn requested_by(args: &[String]) -> Format {
        let words = args.iter().take_while(|arg| *arg != "--").flat_map(|arg| arg.splitn(2, '='));
        let value = words.skip_while(|word| *word != "--format").nth(1);
        value.and_then(|value| clap::ValueEnum::from_str(value, false).ok()).unwrap_or_default()
    }
}

/// The result of a command that ran to its end.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Output {
    /// The JSON object. It is empty if the command has written its own data to stdout.
    pub json: Map<String, Value>,
    /// The text, without a final newline.
    pub text: String,
    /// The exit code. It is not 0 if the command ran a check that failed.
    pub exit: u8,
}

impl Output {
    /// # Panics
    ///
    /// Panics if `json` is not an object.
    pub fn new(schema: &str, json: Value, text: impl Into<String>) -> Output {
        let Value::Object(mut json) = json else { panic!("the JSON of {schema} must be an object") };
        json.insert("schema".into(), schema.into());
        Output { json, text: text.into(), exit: 0 }
    }

    /// Appends the warnings, if there are any, to the text and to the JSON.
    pub fn with_warnings(mut self, warnings: Vec<String>) -> Output {
        if !warnings.is_empty() {
            self.text.extend(warnings.iter().map(|warning| format!("\nWarning: {warning}")));
            self.json.insert("warnings".into(), warnings.into());
        }
        self
    }

    /// Returns an output that only confirms an action.
    pub fn message(schema: &str, message: String) -> Output {
        Output::new(schema, json!({"message": message}), message)
    }

    /// Returns the output of `--dry-run`. `action` completes the sentence "Would ...".
    pub fn dry_run(action: &str) -> Output {
        Output::new("dry-run/1", json!({"action": action}), format!("Would {action}"))
    }

    /// Sets the exit code to [`exit::FAILURE`] unless `ok` is true.
    pub fn fail_unless(self, ok: bool) -> Output {
        if ok { self } else { Output { exit: exit::FAILURE, ..self } }
    }

    /// Returns the bytes to write to stdout.
    pub fn render(&self, format: Format) -> String {
        let text = match format {
            _ if self.json.is_empty() => return String::new(),
            Format::Table => self.text.clone(),
            Format::Json => serde_json::to_string_pretty(&self.json).expect("JSON values serialize"),
            Format::Yaml => serde_saphyr::to_string(&self.json).expect("JSON values serialize"),
        };
        format!("{}\n", text.trim_end())
    }
}

/// Formats a time in the past as `3m 20s ago`.
pub fn ago(unix_ms: u64) -> String {
    format!("{} ago", approximate_duration(now_ms().saturating_sub(unix_ms) / 1000))
}

/// Formats labels as `KEY=VALUE` with commas between them.
pub fn labels_text(labels: &std::collections::BTreeMap<String, String>) -> String {
    list(&Vec::from_iter(labels.iter().map(|(key, value)| format!("{key}={value}"))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_and_yaml_hold_the_same_data_and_the_schema() {
        let output =
            Output::new("x.list/1", json!({"a": [{"b": 1, "c": "x: y"}, {"c": null}], "e": []}), "t");
        let json: Value = serde_json::from_str(&output.render(Format::Json)).unwrap();
        assert_eq!(json["schema"], "x.list/1");
        let yaml = "a:\n- b: 1\n  c: \"x: y\"\n- c: null\ne: []\nschema: x.list/1\n";
        assert_eq!(output.render(Format::Yaml), yaml);
        assert_eq!(output.render(Format::Table), "t\n");
    }

    #[test]
    fn yaml_quotes_ids_that_look_like_numbers() {
        for id in ["0000000000000012", "1234567890123e45", "no"] {
            let yaml = Output::new("x/1", json!({"id": id}), "").render(Format::Yaml);
            assert!(yaml.contains(&format!("\"{id}\"")), "{yaml}");
        }
    }

    #[test]
    fn long_durations_are_shortened() {
        assert_eq!(approximate_duration(59), "59s");
        assert_eq!(approximate_duration(25 * 3600 + 61), "1d 1h");
    }
}
