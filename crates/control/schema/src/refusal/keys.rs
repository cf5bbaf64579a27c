//! The refusals that concern encryption.

use crate::catalog::Source;
use proto::keys::DataKeyId;

errors::refusals! {
    /// A refusal that concerns encryption.
    pub enum KeyRefusal {
        /// The new volume is to be encrypted, and the request brings no key. metad's I/O layer then generates one and
        /// repeats the request, so clients never see this refusal.
        KeyNeeded => KEY_UNAVAILABLE {
            message: "The volume needs a data key",
            cause: "none was generated",
            fix: "blockctl key status",
        }
        /// Like `KeyNeeded`, for a request that creates `count` volumes. A client sees this refusal only if their number
        /// has grown in between.
        KeysNeeded { count: usize } => KEY_UNAVAILABLE {
            message: format!("The volumes need {count} data keys"),
            cause: "fewer were generated",
            fix: "repeat the request",
        }
        /// No stored key has this ID.
        NotFound { key: DataKeyId } => NOT_FOUND {
            message: format!("No such key: {key}"),
            cause: "the ID is misspelled, or the key was destroyed with its volume",
            fix: "blockctl key list",
        }
        /// The key cannot be erased, because these volumes need it.
        InUse { key: DataKeyId, needed_by: String } => KEY_IN_USE {
            message: format!("Key {key} is in use"),
            cause: format!("it is needed by {needed_by}"),
            fix: "flatten or delete the clones, then delete its volume with --now; that destroys the key",
        }
        /// The volume `name` would be unencrypted, although its class or project requires encryption.
        Required { name: String, source: Source } => ENCRYPTION_REQUIRED {
            message: format!("Volume {name} must be encrypted"),
            cause: format!("{source} requires encryption, also of the data that a clone inherits"),
            fix: "leave out encryption=off; to convert an existing volume, clone it with --encrypt to a name \
                  without this requirement, and flatten the clone",
        }
        /// The clone `name` would be unencrypted, although its source is encrypted.
        SourceEncrypted { name: String } => ENCRYPTION_REQUIRED {
            message: format!("Volume {name} must be encrypted"),
            cause: "it is a clone of an encrypted volume",
            fix: "leave out encryption=off, or copy the data with `blockctl volume export` and `import`",
        }
        /// The project cannot require encryption, because it has these unencrypted volumes.
        Unencrypted { project: String, volumes: String } => ENCRYPTION_REQUIRED {
            message: format!("Project {project} has unencrypted volumes"),
            cause: format!("not encrypted: {volumes}"),
            fix: "use encryption=on for new volumes; for each existing one, clone it with --encrypt, flatten \
                  the clone, and delete the original",
        }
    }
}
