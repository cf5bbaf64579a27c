//! The record that identifies a drive's disk after the disk or its host has failed.

use serde::{Deserialize, Serialize};

/// The disk that held a drive at its latest mount. The record is named by the ID of the whole drive.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Hardware {
    /// The model name. Empty if unknown.
    pub model: String,
    /// The serial number. Empty if unknown.
    pub serial: String,
}
