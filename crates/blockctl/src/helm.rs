//! The values with which the Helm chart of the CSI driver creates its Secret.

use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Returns the values for a credential's `files`, which are given by name, as JSON and as a commented YAML file.
#[must_use]
pub fn values(user: &str, files: &BTreeMap<&str, String>) -> (Value, String) {
    let mut text = format!("# Values for the chart blockd-csi, with the private key of user {user}.\n");
    text += "credential:\n  files:\n";
    for (name, contents) in files {
        // A JSON string is also a YAML string.
        text += &format!("    {name}: {}\n", json!(contents));
    }
    (json!({"credential": {"files": files}}), text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_yaml_preserves_quotes_and_line_breaks() {
        let files = BTreeMap::from([("a.pem", "-----A\nb\n".into()), ("b.toml", "c = [\"d:1\"] # e".into())]);
        let (json, text) = values("k8s", &files);
        assert_eq!(serde_saphyr::from_str::<Value>(&text).unwrap(), json);
    }
}
