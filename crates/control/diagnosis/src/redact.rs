//! Removes secrets from the text of a support bundle.
//!
//! The bundle collects nothing that should contain a secret. This is the second line of defence, for a token that
//! was pasted into a label or a configuration file, for example.

const REDACTED: &str = "[redacted]";
/// The prefixes of join tokens and API tokens.
const TOKEN_PREFIXES: [&str; 2] = ["blockd1-", "blockd-api-"];
/// A shorter word after such a prefix is a name, such as that of the host `blockd1-east`.
const TOKEN_LENGTH_MIN: usize = 16;

/// Replaces private keys, tokens and HTTP URLs. Any part of a webhook's URL can be its secret.
///
/// Valid JSON stays valid, unless it contains a private key without an end.
pub fn redact(text: &str) -> String {
    let mut text = replace_after(text, "-----BEGIN ", |rest| {
        let (label, _) = rest.split_once("-----").filter(|(label, _)| label.ends_with("PRIVATE KEY"))?;
        let end = format!("-----END {label}-----");
        Some(rest.find(&end).map_or(rest.len(), |at| at + end.len()))
    });
    for prefix in TOKEN_PREFIXES {
        let ends_token = |c: char| !c.is_ascii_alphanumeric() && !"-_".contains(c);
        text = replace_after(&text, prefix, |rest| {
            Some(rest.find(ends_token).unwrap_or(rest.len())).filter(|length| *length >= TOKEN_LENGTH_MIN)
        });
    }
    for scheme in ["http://", "https://"] {
        let ends_url = |c: char| c.is_whitespace() || "\"\\".contains(c);
        text = replace_after(&text, scheme, |rest| Some(rest.find(ends_url).unwrap_or(rest.len())));
    }
    text
}

/// Replaces each `marker`, together with the number of following bytes that `secret_length` returns, if any.
fn replace_after(mut text: &str, marker: &str, secret_length: impl Fn(&str) -> Option<usize>) -> String {
    let mut result = String::with_capacity(text.len());
    while let Some((before, rest)) = text.split_once(marker) {
        let length = secret_length(rest);
        result.extend([before, length.map_or(marker, |_| REDACTED)]);
        text = &rest[length.unwrap_or(0)..];
    }
    result + text
}

#[cfg(test)]
mod tests {
    use super::*;
    use grpc::pki::{Fingerprint, Key, Secret, Token};
    use serde_json::json;

    #[test]
    fn real_keys_tokens_and_urls_are_removed_from_text_and_json() {
        let metads = vec!["10.0.0.1:7400".into()];
        let authority = Fingerprint::of(b"authority");
        let join = Token { metads, authority, secret: Secret::generate(), node_only: false }.to_string();
        let key = Key::generate().unwrap().pem().trim().to_owned();
        let url = "https://ann:secret@hooks.example.com/T0/B0?key=é".to_owned();
        for secret in [join, grpc::pki::generate_api_token(), key, url] {
            assert_eq!(redact(&format!("a={secret} b=\"{secret}\"\n")), "a=[redacted] b=\"[redacted]\"\n");
            assert_eq!(redact(&json!([secret, "x"]).to_string()), r#"["[redacted]","x"]"#);
        }
    }

    #[test]
    fn a_truncated_key_is_removed_up_to_the_end() {
        assert_eq!(redact("x -----BEGIN EC PRIVATE KEY-----\nMIGH\nAgEA"), "x [redacted]");
    }

    #[test]
    fn names_addresses_and_certificates_remain() {
        let text = "blockd1-east 10.0.0.1:7400 -----BEGIN CERTIFICATE-----\nMIIB blockd1-";
        assert_eq!(redact(text), text);
    }
}
