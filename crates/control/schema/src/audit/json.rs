//! Records as JSON lines.

use super::{Entry, Hash, Record};
use serde::{Deserialize, Serialize};

/// The hash would not cover an additional field, so none is accepted.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Line {
    number: u64,
    time_ms: u64,
    caller: String,
    address: String,
    action: String,
    object: String,
    detail: String,
    result: String,
    previous: String,
    hash: String,
}

pub(crate) fn parse_hash(text: &str) -> Result<Hash, String> {
    let mut hash = Hash::default();
    hex::decode_to_slice(text, &mut hash).map_err(|_| "a hash has 64 hexadecimal digits")?;
    Ok(hash)
}

impl Record {
    /// Returns the record as one line of JSON, without a line break.
    ///
    /// # Panics
    /// Never, because numbers and strings can always be written.
    #[must_use]
    pub fn to_json(&self) -> String {
        let Entry { time_ms, caller, address, action, object, detail, result } = self.entry.clone();
        let number = self.number;
        let previous = hex::encode(self.previous);
        let hash = hex::encode(self.hash);
        let line = Line { number, time_ms, caller, address, action, object, detail, result, previous, hash };
        serde_json::to_string(&line).expect("the line has only numbers and strings")
    }

    /// Parses a line that [`Record::to_json`] has written. It does not check the hash.
    ///
    /// # Errors
    /// Returns the reason if the line is not a record.
    pub fn from_json(line: &str) -> Result<Record, String> {
        let Line { number, time_ms, caller, address, action, object, detail, result, previous, hash } =
            serde_json::from_str(line).map_err(|error| error.to_string())?;
        let entry = Entry { time_ms, caller, address, action, object, detail, result };
        Ok(Record { number, entry, previous: parse_hash(&previous)?, hash: parse_hash(&hash)? })
    }
}
