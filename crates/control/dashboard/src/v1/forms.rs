//! The descriptions from which the dashboard builds its forms, so that it needs no copy of them.

use crate::error::{Error, Result};
use grpc::v1;
use schema::properties::{Change, Property, Syntax};

/// The reference is the only place that describes the cluster's settings for users.
const CONFIGURATION: &str = include_str!("../../../../../docs/reference/configuration.md");
const SETTINGS_HEADER: &str = "| Setting | Range | Default | Meaning |";
const RUNS_SHOWN: usize = 5;

/// Removes the markup and the closing reference from a description in Markdown.
fn plain(markdown: &str) -> String {
    let text = markdown.split(" See [").next().unwrap_or_default();
    let mut parts = text.split("](");
    let mut text = parts.next().unwrap_or_default().to_owned();
    text.extend(parts.filter_map(|part| Some(part.split_once(')')?.1)));
    text.trim().replace(['`', '['], "")
}

fn setting(row: &str) -> Option<v1::FormField> {
    let [_, key, values, default, description, _]: [String; 6] =
        Vec::from_iter(row.split('|').map(plain)).try_into().ok()?;
    let mut choices = Vec::new();
    if values.contains(" or ") {
        choices.extend(values.replace(" or ", ", ").split(", ").map(String::from));
    }
    Some(v1::FormField { key, description, values, choices, default_value: Some(default) })
}

fn property(property: Property) -> v1::PropertyField {
    let spec = property.spec();
    let choices: &[&str] = match spec.syntax {
        Syntax::Word(words) => words,
        Syntax::Switch => &["on", "off"],
        _ => &[],
    };
    v1::PropertyField {
        field: Some(v1::FormField {
            key: spec.key.into(),
            description: plain(spec.description),
            values: plain(spec.values),
            choices: choices.iter().copied().map(String::from).collect(),
            default_value: spec.default.map(plain),
        }),
        owners: spec.owners.iter().map(ToString::to_string).collect(),
        instead: match spec.change {
            Change::Set => None,
            Change::Move => Some("move the volume".into()),
            Change::Other(advice) => Some(plain(advice)),
        },
    }
}

pub fn describe() -> v1::Forms {
    let rows = CONFIGURATION.lines().skip_while(|line| *line != SETTINGS_HEADER).skip(2);
    v1::Forms {
        settings: rows.map_while(setting).collect(),
        properties: Property::all().map(property).collect(),
    }
}

pub fn preview_schedule(request: v1::PreviewScheduleRequest) -> Result<v1::SchedulePreview> {
    let schedule = protection_rules::backups::Schedule::parse(&request.schedule)
        .map_err(|error| Error::malformed(error.to_string()).remedy("correct the schedule"))?;
    let runs = std::iter::successors(schedule.next_after(os::wall_ms()), |run| schedule.next_after(*run));
    Ok(v1::SchedulePreview { runs_ms: runs.take(RUNS_SHOWN).collect() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_of_the_reference_becomes_plain_text() {
        let field =
            setting("| `pace` | `a`, `b` or `c` | `b` | How [fast](x.md) it is. See [Y](y.md). |").unwrap();
        assert_eq!([field.key, field.description], ["pace", "How fast it is."]);
        assert_eq!(field.choices, ["a", "b", "c"]);
    }
}
