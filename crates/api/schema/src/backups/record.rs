//! The kinds of record, and a typed set of them.

use crate::alerts::{AlertTarget, Announced};
use crate::backups::guard::{Pause, Timeline};
use crate::backups::repository::Lineage;
use crate::backups::{
    Catalog, DaemonStatus, DrillResult, MetadataKey, Policy, PolicyStatus, Receipt, RepositoryConfig,
    RepositorySecret, RepositoryStatus, Task, VolumeStatus,
};
use crate::hardware::Hardware;
use crate::procedure::Procedure;
use crate::tiers::cache::{Secret, Settings};
use crate::tiers::{
    AgeReset, ColdState, ColdVolume, LifecycleStatus, ListedSnapshot, Rule, Standby, StandbySource,
    TierConfig,
};
use crate::v1;
use errors::{ErrorCode, Failure};
use proto::limits::JUMP_HOLD_MS;
use proto::{DriveId, VolumeId};
use serde::Serialize;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The value of one kind of record. Its key is the kind's prefix followed by the record's name.
pub trait Record: Serialize + Clone + 'static {
    /// The start of the keys of this kind. No kind's prefix may begin with that of another.
    const PREFIX: &'static str;

    /// Returns the key of the record with this name.
    #[must_use]
    fn key(name: &str) -> String {
        format!("{}{name}", Self::PREFIX)
    }

    /// Returns the stored form, which is JSON.
    fn encode(&self) -> String;

    /// Returns the value of `object` if it is of this kind.
    fn of(object: &Object) -> Option<&Self>;
}

macro_rules! kinds {
    ($($kind:ident = $prefix:literal,)+) => {
        /// A record of any kind.
        #[derive(PartialEq, Debug)]
        pub enum Object {
            $(#[doc = concat!("A record below `", $prefix, "`.")] $kind($kind),)+
        }

        impl Object {
            /// Decodes a stored record. Returns `None` if the key belongs to no kind.
            #[must_use]
            pub fn decode(key: &str, json: &str) -> Option<serde_json::Result<Object>> {
                $(if key.starts_with($prefix) {
                    return Some(serde_json::from_str(json).map(Object::$kind));
                })+
                None
            }
        }

        $(impl Record for $kind {
            const PREFIX: &'static str = $prefix;

            fn encode(&self) -> String {
                serde_json::to_string(self).expect("the keys of all maps are strings")
            }

            fn of(object: &Object) -> Option<&$kind> {
                if let Object::$kind(value) = object { Some(value) } else { None }
            }
        })+
    };
}

kinds! {
    Announced = "announced/",
    AgeReset = "backup/age-reset/",
    ColdVolume = "backup/cold/",
    DaemonStatus = "backup/daemon/",
    DrillResult = "backup/drill/",
    Pause = "backup/guard/pause",
    Timeline = "backup/guard/timeline",
    Rule = "backup/lifecycle-rule/",
    LifecycleStatus = "backup/lifecycle-status",
    PolicyStatus = "backup/policy-status/",
    Policy = "backup/policy/",
    RepositoryStatus = "backup/repository-status/",
    RepositoryConfig = "backup/repository/",
    StandbySource = "backup/standby-source/",
    Standby = "backup/standby/",
    Task = "backup/task/",
    TierConfig = "backup/tier/",
    VolumeStatus = "backup/volume/",
    Settings = "cache/settings",
    Catalog = "catalog/",
    Hardware = "hardware/",
    Lineage = "lineage/",
    Procedure = "procedure/",
    Receipt = "receipt/",
    AlertTarget = "secret/alert/",
    Secret = "secret/cache",
    MetadataKey = "secret/metadata-key",
    RepositorySecret = "secret/repository/",
}

// JSON cannot express NaN.
impl Eq for Object {}

impl Object {
    /// Checks the settings that an administrator has chosen.
    ///
    /// # Errors
    ///
    /// Describes the first invalid setting.
    pub fn validate(&self) -> Result<(), Failure> {
        let (code, noun, result) = match self {
            Object::Policy(policy) => (ErrorCode::USAGE, "backup policy", policy.validate()),
            Object::Rule(rule) => {
                let result = rule.validate().map_err(String::from).and_then(|()| rule.check_pattern());
                (ErrorCode::INVALID_TIER_OR_RULE, "lifecycle rule", result)
            }
            Object::Settings(settings) => {
                (ErrorCode::INVALID_CACHE_SETTINGS, "read cache", settings.validate())
            }
            _ => return Ok(()),
        };
        result.map_err(|cause| {
            Failure::new(code, format!("The settings of the {noun} are not valid"))
                .cause(cause)
                .fix("correct them, and repeat the request")
        })
    }
}

/// A record as it was read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stored<T> {
    /// Its key without the prefix.
    pub name: String,
    /// Its value.
    pub value: T,
    /// Its version, for compare-and-swap. It is never 0.
    pub version: u64,
}

/// A set of decoded records. Collect it from keys, stored values and versions.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Records {
    /// The values and the versions, by key. Values are shared, because each dry run copies metad's state.
    objects: BTreeMap<String, (Arc<Object>, u64)>,
    /// The keys of the records that could not be decoded.
    unreadable: Vec<String>,
}

impl FromIterator<(String, String, u64)> for Records {
    fn from_iter<I: IntoIterator<Item = (String, String, u64)>>(stored: I) -> Records {
        let mut records = Records::default();
        stored.into_iter().for_each(|(key, json, version)| records.insert(&key, &json, version));
        records
    }
}

impl Records {
    /// Adds or replaces a record. A key of an unknown kind is ignored.
    pub fn insert(&mut self, key: &str, json: &str, version: u64) {
        self.remove(key);
        match Object::decode(key, json) {
            Some(Ok(object)) => drop(self.objects.insert(key.into(), (Arc::new(object), version))),
            Some(Err(_)) => {
                self.unreadable.push(key.into());
                self.unreadable.sort();
            }
            None => {}
        }
    }

    /// Removes a record, if it exists.
    pub fn remove(&mut self, key: &str) {
        self.objects.remove(key);
        self.unreadable.retain(|other| other != key);
    }

    /// Returns the number of decoded records.
    #[must_use]
    pub fn count(&self) -> usize {
        self.objects.len()
    }

    /// Returns the keys of the records that could not be decoded.
    #[must_use]
    pub fn unreadable(&self) -> &[String] {
        &self.unreadable
    }

    /// Checks that all records were decoded. Call this before deciding anything, because the missing record may be the
    /// one that keeps a backup from being deleted.
    ///
    /// # Errors
    ///
    /// Names the first record that was not.
    pub fn check_readable(&self) -> Result<(), Failure> {
        let Some(key) = self.unreadable.first() else { return Ok(()) };
        Err(Failure::new(
            ErrorCode::INVALID_RECORD,
            format!("Backups are paused, because the record {key} cannot be read"),
        )
        .with_exit(errors::exit::STATE)
        .cause("a later release or another program has written it")
        .fix(format!("upgrade all hosts, or run: blockctl recovery discard-record {key}")))
    }

    /// Returns the value of the record of kind `T` with this name.
    #[must_use]
    pub fn find<T: Record>(&self, name: &str) -> Option<&T> {
        T::of(&self.objects.get(&T::key(name))?.0)
    }

    /// Like [`Records::find`], but returns a copy.
    #[must_use]
    pub fn value<T: Record>(&self, name: &str) -> Option<T> {
        self.find(name).cloned()
    }

    /// Like [`Records::value`], but also returns the name and the version.
    #[must_use]
    pub fn get<T: Record>(&self, name: &str) -> Option<Stored<T>> {
        Some(Stored { name: name.into(), value: self.value(name)?, version: self.version::<T>(name) })
    }

    /// Returns the version of the record of kind `T` with this name, or 0 if there is none.
    #[must_use]
    pub fn version<T: Record>(&self, name: &str) -> u64 {
        self.objects.get(&T::key(name)).map_or(0, |(_, version)| *version)
    }

    /// Returns the names and the values of the records of kind `T`, by name.
    pub fn named<T: Record>(&self) -> impl Iterator<Item = (&str, &T)> {
        self.objects
            .range(T::PREFIX.to_owned()..)
            .map_while(|(key, (object, _))| key.strip_prefix(T::PREFIX).zip(T::of(object)))
    }

    /// Returns the values of the records of kind `T`, by name.
    pub fn values<T: Record>(&self) -> impl Iterator<Item = &T> {
        self.named().map(|(_, value)| value)
    }

    /// Returns copies of the records of kind `T`, by name.
    #[must_use]
    pub fn all<T: Record>(&self) -> Vec<Stored<T>> {
        self.named::<T>().filter_map(|(name, _)| self.get(name)).collect()
    }
}

impl Records {
    /// Returns whether the [`Pause`] exists.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.find::<Pause>("").is_some()
    }

    /// Returns whether backups, their snapshots and their pins may expire. They may not during a [`Pause`], or within
    /// an hour after a jump of the clock.
    #[must_use]
    pub fn may_expire(&self, now_ms: u64) -> bool {
        let is_steady = |timeline: &Timeline| now_ms.saturating_sub(timeline.start_ms) >= JUMP_HOLD_MS;
        !self.is_paused() && self.find("").is_none_or(is_steady)
    }

    /// Returns [`Timeline::age_ms`] for the recorded jumps.
    #[must_use]
    pub fn age_ms(&self, date_ms: u64, now_ms: u64) -> u64 {
        self.find("").unwrap_or(&Timeline::default()).age_ms(date_ms, now_ms)
    }
}

impl Records {
    /// Returns the disk of a whole drive. A file, for example, has none.
    #[must_use]
    pub fn hardware(&self, drive: DriveId) -> Option<v1::DriveHardware> {
        let Hardware { model, serial } = self.value::<Hardware>(&drive.to_string())?;
        Some(v1::DriveHardware { model, serial })
    }

    /// Returns a suffix for the drive's name, such as ` (Micron_7450, serial 2243AB)`, or the empty string.
    #[must_use]
    pub fn hardware_note(&self, drive: DriveId) -> String {
        self.hardware(drive).map(|disk| format!(" ({disk})")).unwrap_or_default()
    }
}

impl Records {
    /// Returns the manual snapshots that a recall of the volume would restore, or `None` if they are not known.
    #[must_use]
    pub fn cold_snapshots(&self, volume: VolumeId) -> Option<&[ListedSnapshot]> {
        let name = volume.0.to_string();
        match self.find::<ColdVolume>(&name) {
            Some(cold) if cold.state.is_cold() || cold.state == ColdState::Conflict => {
                cold.snapshots.as_deref()
            }
            None if self.unreadable().contains(&ColdVolume::key(&name)) => None,
            _ => Some(&[]),
        }
    }
}
