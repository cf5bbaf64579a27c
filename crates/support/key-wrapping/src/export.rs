//! The file that `blockctl key export` writes: the wrapped data keys as JSON.

use crate::Error;
use proto::keys::WrappedKey;
use serde::{Deserialize, Serialize};

const SCHEMA: &str = "key.export/1";

#[derive(Serialize, Deserialize)]
struct Export {
    schema: String,
    keys: Vec<Record>,
}

#[derive(Serialize, Deserialize)]
struct Record {
    id: String,
    wrapping_key: String,
    ciphertext: String,
    /// Only for human readers. The drives record which key a volume uses.
    #[serde(default)]
    volumes: Vec<String>,
}

/// Returns the text of an export. Each key comes with the names of the volumes that need it.
pub fn write(keys: impl IntoIterator<Item = (WrappedKey, Vec<String>)>) -> String {
    let record = |(WrappedKey { id, wrapping_key, ciphertext }, volumes)| Record {
        id: id.to_string(),
        wrapping_key,
        ciphertext,
        volumes,
    };
    let export = Export { schema: SCHEMA.into(), keys: keys.into_iter().map(record).collect() };
    serde_json::to_string_pretty(&export).expect("strings can be serialized") + "\n"
}

/// Parses the text of an export.
///
/// # Errors
/// Fails if it is not a complete export of a known version. The error does not quote the text, which may be a key file
/// that was given by mistake.
pub fn read(text: &str) -> Result<Vec<WrappedKey>, Error> {
    let invalid = || Error("it is not a complete file from `blockctl key export`".into());
    let export = serde_json::from_str::<Export>(text).ok().filter(|export| export.schema == SCHEMA);
    let key = |Record { id, wrapping_key, ciphertext, .. }| {
        Ok(WrappedKey { id: id.parse().map_err(|_| invalid())?, wrapping_key, ciphertext })
    };
    export.ok_or_else(invalid)?.keys.into_iter().map(key).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::keys::DataKeyId;

    #[test]
    fn an_export_is_read_back_unless_it_is_truncated_or_newer() {
        let key = WrappedKey { id: DataKeyId(7), wrapping_key: "file:1".into(), ciphertext: "abc".into() };
        let text = write([(key.clone(), vec!["db".into()])]);
        assert_eq!(read(&text), Ok(vec![key]));
        assert!(read(&text[..text.len() - 3]).is_err());
        assert!(read(&text.replace("export/1", "export/2")).is_err());
    }
}
