//! Constructors for health checks, the problems of a node, and their subjects.

use crate::v1::{Health, HealthCheck, NodeProblem, NodeProblemKind, ProblemSubject};
use proto::{DriveId, NodeId};

impl HealthCheck {
    /// Returns a warning whose start is not known.
    #[must_use]
    pub fn warning(code: &str, text: String, action: impl Into<String>) -> Self {
        Self {
            health: Health::Warn.into(),
            code: code.into(),
            text,
            action: action.into(),
            ..Self::default()
        }
    }

    /// Sets the objects that the check concerns.
    #[must_use]
    pub fn about(self, subject: ProblemSubject) -> Self {
        Self { subject: Some(subject), ..self }
    }

    /// Makes the check an incident of its own among those with its code, so that it gets its own alert. `name` must stay
    /// the same while the problem lasts.
    #[must_use]
    pub fn incident(self, name: impl Into<String>) -> Self {
        Self { instance: Some(name.into()), ..self }
    }

    /// Sets the start of the problem, in Unix milliseconds.
    #[must_use]
    pub fn since(self, time_ms: u64) -> Self {
        Self { since_ms: Some(time_ms), ..self }
    }

    /// Returns the text, followed by the details if there are any.
    #[must_use]
    pub fn full_text(&self) -> String {
        if self.details.is_empty() { self.text.clone() } else { format!("{}: {}", self.text, self.details) }
    }
}

impl NodeProblem {
    /// Returns a problem without a subject.
    #[must_use]
    pub fn new(kind: NodeProblemKind, text: impl Into<String>) -> Self {
        Self { kind: kind.into(), text: text.into(), ..Self::default() }
    }

    /// Sets the drive or the volume that the problem concerns.
    #[must_use]
    pub fn about(self, subject: ProblemSubject) -> Self {
        Self { subject: Some(subject), ..self }
    }
}

impl ProblemSubject {
    /// Returns the subject of a node's problem.
    #[must_use]
    pub fn of_node(node: NodeId) -> Self {
        Self { node: Some(node.0), ..Self::default() }
    }

    /// Returns the subject of a metad's problem.
    #[must_use]
    pub fn of_metad(id: u64) -> Self {
        Self { metad: Some(id), ..Self::default() }
    }

    /// Returns the subject of a drive's problem. The id must be that of the whole drive, not of a further slice.
    #[must_use]
    pub fn of_drive(drive: DriveId) -> Self {
        Self { drive: Some(drive.0), ..Self::default() }
    }

    /// Returns the subject of a problem of `VOLUME` or `VOLUME@SNAPSHOT`.
    #[must_use]
    pub fn of_volume(name: &str) -> Self {
        let volume = name.split_once('@').map_or(name, |(volume, _)| volume);
        Self { volume: Some(volume.into()), ..Self::default() }
    }

    /// Returns the subject of a backup repository's problem.
    #[must_use]
    pub fn of_repository(name: &str) -> Self {
        Self { repository: Some(name.into()), ..Self::default() }
    }
}

impl crate::v1::MetadMember {
    /// Names this metad in a message, as in `metadata server 2 on pve2 at 10.0.0.2:7400`.
    #[must_use]
    pub fn label(&self) -> String {
        let Self { id, name, address, .. } = self;
        if name.is_empty() {
            format!("metadata server {id} at {address}")
        } else {
            format!("metadata server {id} on {name} at {address}")
        }
    }
}

impl crate::v1::MetadInfo {
    /// Names this metad in a message, with its host if it is a member of the group.
    #[must_use]
    pub fn label(&self) -> String {
        match self.members.iter().find(|member| member.id == self.id) {
            Some(member) => member.label(),
            None => format!("metadata server {} at {}", self.id, self.address),
        }
    }
}
