//! The events and refusals that concern publications and retired volumes, and their wording.

use crate::api::refusal::AdminRefusal;
use proto::ErrorCode;
use serde::{Deserialize, Serialize};
use std::fmt;

/// An event. Variants are stored by position, so new ones go at the end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the `Display` implementation describes each variant")]
pub enum ProvisioningEvent {
    Published { name: String, host: String, read_only: bool },
    Unpublished { name: String, host: String },
    Retired { name: String, to: String },
}

impl ProvisioningEvent {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            ProvisioningEvent::Published { .. } => "VolumePublished",
            ProvisioningEvent::Unpublished { .. } => "VolumeUnpublished",
            ProvisioningEvent::Retired { .. } => "VolumeRetired",
        }
    }
}

impl fmt::Display for ProvisioningEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ProvisioningEvent::Published { name, host, read_only } => {
                write!(
                    f,
                    "Published volume {name} to host {host}{}",
                    if *read_only { " (read-only)" } else { "" }
                )
            }
            ProvisioningEvent::Unpublished { name, host } => {
                write!(f, "Unpublished volume {name} from host {host}")
            }
            ProvisioningEvent::Retired { name, to } => {
                write!(f, "Deleted volume {name}, which remains as {to} until its last snapshot is deleted")
            }
        }
    }
}

/// A refusal. Variants are stored by position, so new ones go at the end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the documentation of each variant covers its fields")]
pub enum ProvisioningRefusal {
    /// The volume's publication to `host`, and possibly others, is in the way.
    Published { name: String, host: String, read_only: bool },
    /// The volume is not published to `host` for writing.
    NotPublished { name: String, host: String },
    /// The device that wants to resume has lost its claim.
    Fenced { name: String },
    /// A host's name is empty, too long or not printable.
    BadHost,
}

impl From<ProvisioningRefusal> for AdminRefusal {
    fn from(refusal: ProvisioningRefusal) -> AdminRefusal {
        AdminRefusal::Provisioning(refusal)
    }
}

impl ProvisioningRefusal {
    /// Returns the error code.
    pub(crate) fn code(&self) -> ErrorCode {
        match self {
            ProvisioningRefusal::Published { .. } => ErrorCode::PUBLISHED,
            ProvisioningRefusal::NotPublished { .. } => ErrorCode::NOT_PUBLISHED,
            ProvisioningRefusal::Fenced { .. } => ErrorCode::CLAIM_LOST,
            ProvisioningRefusal::BadHost => ErrorCode::INVALID_NAME,
        }
    }

    /// Returns the message, the cause and the remedy.
    pub fn text(&self) -> (String, &'static str, String) {
        match self {
            ProvisioningRefusal::Published { name, host, read_only } => (
                format!(
                    "Volume {name} is published to host {host} for {}",
                    if *read_only { "reading" } else { "writing" }
                ),
                "a volume can be used by one host that writes, or by several that read",
                format!(
                    "stop its pods on that host; if Kubernetes no longer knows it, run blockctl volume unpublish {name}"
                ),
            ),
            ProvisioningRefusal::NotPublished { name, host } => (
                format!("Volume {name} is not published to host {host} for writing"),
                "it was never attached to that host, or has been detached from it",
                "delete the pod, so that Kubernetes attaches the volume again".into(),
            ),
            ProvisioningRefusal::Fenced { name } => (
                format!("The device for volume {name} is fenced"),
                "the volume may have changed since the device last used it",
                "delete the pod, so that the volume is mounted again".into(),
            ),
            ProvisioningRefusal::BadHost => (
                "Invalid host name".into(),
                "a host name has 1 to 256 printable ASCII characters",
                "use the name of the Kubernetes node".into(),
            ),
        }
    }
}
