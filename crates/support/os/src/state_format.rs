//! The format number of everything that a host stores for its cluster.
//!
//! xtask includes this file to build the packages' `preinst`, so it must not depend on anything.

/// The format of both daemons' state directories, of metad's database and of backups of the metadata.
///
/// The daemons and the packages refuse every other number, which identifies the state of an unpublished build. Raising
/// it would make them refuse the state of every release. A new format waits for a feature level instead.
pub const STATE_FORMAT: u8 = 16;

/// What to do about a state of another format. A shell script quotes this text, so it must not contain `'`.
pub const REMEDY: &str = "Keep using the build that wrote it. To change builds, back up or export the volumes with \
    that build, keep the keys, create a new cluster with this build, and restore the volumes there. See \
    \"Move to a new cluster\" in docs/guides/upgrade.md";
