//! A wrapping key in the transit secrets engine of HashiCorp Vault or OpenBao. The key never leaves the server.

use crate::Error;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use https_client::Trust;
use proto::keys::DataKey;
use serde_json::{Value, json};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use ureq::http::Uri;

/// The timeout of one request. A node waits four seconds for its keys, and should learn why they do not come.
const TIMEOUT: Duration = Duration::from_millis(2500);

pub(super) struct VaultKey {
    /// The server's URL, without a trailing slash.
    pub address: String,
    pub mount: String,
    pub key: String,
    pub token_file: PathBuf,
    pub ca_file: Option<PathBuf>,
    pub namespace: Option<String>,
}

fn read(path: &Path) -> Result<String, Error> {
    os::helper::read_file(path).map_err(|error| Error(format!("cannot read {}: {error}", path.display())))
}

impl VaultKey {
    /// Checks the settings. Data keys travel in the requests, so plain HTTP may only reach an agent on the same host.
    pub fn validate(&self) -> Result<(), String> {
        let uri = self.address.parse::<Uri>().unwrap_or_default();
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let is_local =
            host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
        let is_name = |name: &str| {
            !name.is_empty()
                && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        };
        match uri.scheme_str() {
            _ if !is_name(&self.key) || !self.mount.split('/').all(is_name) => {
                Err("name and mount may contain only letters, digits, hyphens, underscores and dots".into())
            }
            Some("https") => Ok(()),
            Some("http") if is_local => Ok(()),
            _ => {
                Err("vault must be an https:// URL, or an http:// URL of this host's loopback interface"
                    .into())
            }
        }
    }

    /// Returns the key's name, without a version.
    pub fn name(&self) -> String {
        format!("vault:{}/{}", self.mount, self.key)
    }

    /// Returns the name of the key version that has produced `ciphertext`, which starts like `vault:v2:`.
    pub fn version_name(&self, ciphertext: &str) -> String {
        format!("{}:{}", self.name(), ciphertext.split(':').nth(1).unwrap_or_default())
    }

    pub fn wrap(&self, keys: &[DataKey]) -> Result<Vec<String>, Error> {
        let inputs = keys.iter().map(|key| json!({ "plaintext": BASE64_STANDARD.encode(key.bytes()) }));
        self.batch("encrypt", inputs.collect(), "ciphertext")
    }

    pub fn unwrap(&self, ciphertexts: &[&str]) -> Result<Vec<DataKey>, Error> {
        let inputs = ciphertexts.iter().map(|ciphertext| json!({ "ciphertext": ciphertext }));
        let parse = |text: String| {
            let key = BASE64_STANDARD.decode(text).ok().and_then(|bytes| DataKey::from_bytes(&bytes));
            key.ok_or_else(|| self.error("has returned something that is not a data key"))
        };
        self.batch("decrypt", inputs.collect(), "plaintext")?.into_iter().map(parse).collect()
    }

    /// Creates a new version of the key.
    pub fn rotate(&self) -> Result<(), Error> {
        self.post(&format!("{}/keys/{}/rotate", self.mount, self.key), &json!({})).map(drop)
    }

    /// Extends the token's lifetime if it is renewable. A token that is not needs no error here, because the other
    /// requests report its expiry.
    pub fn renew_token(&self) {
        let _ = self.post("auth/token/renew-self", &json!({}));
    }

    fn error(&self, problem: impl std::fmt::Display) -> Error {
        Error(format!("the key service at {} {problem}", self.address))
    }

    /// Runs an operation on several inputs, and returns the `field` of each result.
    fn batch(&self, operation: &str, inputs: Vec<Value>, field: &str) -> Result<Vec<String>, Error> {
        let count = inputs.len();
        let response = self
            .post(&format!("{}/{operation}/{}", self.mount, self.key), &json!({ "batch_input": inputs }))?;
        let results = response["data"]["batch_results"].as_array().into_iter().flatten();
        let outputs = Vec::from_iter(results.filter_map(|result| result[field].as_str().map(String::from)));
        if outputs.len() == count { Ok(outputs) } else { Err(self.error("has sent an incomplete response")) }
    }

    fn trust(&self) -> Result<Trust, Error> {
        let Some(path) = &self.ca_file else { return Ok(Trust::system()) };
        Trust::none().with_pem(&read(path)?).map_err(|defect| Error(format!("{}: {defect}", path.display())))
    }

    /// Sends a request. The token is read again each time, because an agent may replace it.
    fn post(&self, path: &str, body: &Value) -> Result<Value, Error> {
        let token = read(&self.token_file)?;
        let trust = if self.address.starts_with("https:") { self.trust()? } else { Trust::none() };
        let config = ureq::Agent::config_builder()
            .timeout_global(Some(TIMEOUT))
            .http_status_as_error(false)
            .proxy(None)
            .max_redirects(0);
        let mut request = https_client::agent(config.build(), trust)
            .post(format!("{}/v1/{path}", self.address))
            .header("X-Vault-Token", token.trim());
        if let Some(namespace) = &self.namespace {
            request = request.header("X-Vault-Namespace", namespace);
        }
        let unreachable = |error: ureq::Error| self.error(format_args!("cannot be reached ({error})"));
        let mut response =
            request.content_type("application/json").send(body.to_string()).map_err(unreachable)?;
        let text = response.body_mut().read_to_string().map_err(unreachable)?;
        let status = response.status();
        let response: Value = serde_json::from_str(&text).unwrap_or_default();
        if status.is_success() {
            return Ok(response);
        }
        let results = response["data"]["batch_results"].as_array().into_iter().flatten();
        let mut reasons = [&response["errors"][0]].into_iter().chain(results.map(|result| &result["error"]));
        let reason = reasons.find_map(Value::as_str).or(status.canonical_reason()).unwrap_or_default();
        let reason: String = Vec::from_iter(reason.split_whitespace()).join(" ").chars().take(200).collect();
        Err(self.error(format_args!("has refused {path} (status {}: {reason})", status.as_u16())))
    }
}
