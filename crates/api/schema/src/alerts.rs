//! The records that say where alerts go, and which problems each target has been notified of.

use serde::{Deserialize, Serialize};

/// The protocol of an [`AlertTarget`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Protocol {
    /// JSON with a field `text`, as Slack expects it.
    #[default]
    Webhook,
    /// SMTP.
    Email,
    /// A topic of an ntfy server.
    Ntfy,
    /// An application of a Gotify server.
    Gotify,
}

/// A destination of alerts. An empty field is not set. Debug output omits the secrets.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AlertTarget {
    /// The protocol.
    pub protocol: Protocol,
    /// The server's URL. Everything but its scheme, host and port is secret.
    pub url: String,
    /// The sender of e-mail.
    pub from: String,
    /// The recipients of e-mail.
    pub to: Vec<String>,
    /// The user at the SMTP server.
    pub user: String,
    /// That user's password, or the token for an HTTP server.
    pub secret: String,
    /// The authorities to trust in addition to those of the host, in PEM encoding.
    pub ca_pem: String,
}

impl std::fmt::Debug for AlertTarget {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "AlertTarget({:?}, ..)", self.protocol)
    }
}

/// A finding of the diagnosis, as an alert describes it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Problem {
    /// The health code.
    pub code: String,
    /// Identifies it, such as `NODE_DOWN/node03`.
    pub key: String,
    /// Whether another problem has caused it.
    pub is_consequence: bool,
    /// Whether it is an error, as opposed to a warning.
    pub is_error: bool,
    /// The description.
    pub text: String,
    /// The remedy.
    pub action: String,
    /// Further lines: the evidence, what blockd does by itself, and the next command.
    pub details: Vec<String>,
}

impl Problem {
    /// Returns whether both are the same problem. The texts may differ, because many contain counts or times.
    #[must_use]
    pub fn is_same(&self, other: &Problem) -> bool {
        self.key == other.key
    }
}

/// The problems that were announced to the [`AlertTarget`] of the same name, and whose end has not been.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Announced {
    /// A digest of the target's URL and recipients. The record does not apply once they have changed.
    pub audience: String,
    /// The problems.
    pub problems: Vec<Problem>,
}
