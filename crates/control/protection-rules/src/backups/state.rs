//! The tables that the leader shares with the backup daemons, and the state from which both decide.
//!
//! These rows have several writers. Each therefore has a version, which a commit can make its condition.

use prost::{Message, Name};
use proto::JobId;
use proto::compat::FeatureLevel;
use schema::rows::task_work::Work;
use schema::rows::{BackupSchedule, JobRow, TaskWork, Timeline};
use schema::strict::{Decoder, Unreadable};
use schema::table::{Table, Value};
use schema::{Any, rows, v1};
use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};

/// A row with its key and its version. It is stored and sent as a [`v1::BackupRow`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stored<T> {
    /// Its key.
    pub name: String,
    /// Its value.
    pub value: T,
    /// The log index at which it was last written.
    pub version: u64,
}

impl<T: SharedRow> Stored<T> {
    fn to_api(&self) -> v1::BackupRow {
        v1::BackupRow { name: self.name.clone(), version: self.version, value: Some(Any::of(&self.value)) }
    }

    /// Decodes a row.
    ///
    /// # Errors
    ///
    /// Fails unless its value is a valid `T`.
    pub fn from_api(row: &v1::BackupRow) -> Result<Stored<T>, Unreadable> {
        let value = row.value.as_ref().and_then(Any::get);
        let value = value.ok_or_else(|| Unreadable(format!("the row is not a valid {}", T::NAME)))?;
        Ok(Stored { name: row.name.clone(), value, version: row.version })
    }
}

impl<T: SharedRow> Value for Stored<T> {
    fn to_stored(&self) -> Vec<u8> {
        self.to_api().encode_to_vec()
    }

    fn from_stored(bytes: &[u8], decoder: &Decoder) -> Result<Self, Unreadable> {
        Stored::from_api(&decoder.decode(bytes)?)
    }
}

/// The value of one of the [`BackupTables`].
pub trait SharedRow: Name + Default + Clone + PartialEq + 'static {
    /// Returns the table with this type of row.
    fn table(tables: &BackupTables) -> &Table<String, Stored<Self>>;

    /// Identifies the row with this name.
    #[must_use]
    fn row_id(name: &str) -> v1::BackupRowId {
        v1::BackupRowId { table: Self::NAME.into(), name: name.into() }
    }

    /// Returns the row that a commit writes in order to store this value.
    fn to_row(&self, name: &str) -> v1::BackupRow {
        v1::BackupRow { name: name.into(), version: 0, value: Some(Any::of(self)) }
    }
}

/// The readers of a table. Each also gets the tables of those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Audience {
    /// The viewers of the cluster, for the metrics.
    Viewers,
    /// Every backup daemon keeps a copy, so the table must stay small.
    Daemons,
    /// Only a daemon that asks for the table, because it is large or secret.
    OnRequest,
}

macro_rules! backup_tables {
    ($($table:ident: $row:ident for $audience:ident,)+) => {
        schema::tables! {
            /// The rows of backups, standbys, tiers and the read cache.
            pub struct BackupTables in "backups" {
                $($table: Table<String, Stored<rows::$row>>,)+
            }
        }

        $(impl SharedRow for rows::$row {
            fn table(tables: &BackupTables) -> &Table<String, Stored<Self>> {
                &tables.$table
            }
        })+

        impl BackupTables {
            /// Returns the rows whose names start with `prefix`, from the tables whose name and audience are wanted.
            pub fn list(&self, is_wanted: impl Fn(&str, Audience) -> bool, prefix: &str) -> Vec<v1::BackupRow> {
                let mut found = Vec::new();
                $(if is_wanted(rows::$row::NAME, Audience::$audience) {
                    let rest = self.$table.range(prefix.to_owned()..).map(|(_, row)| row);
                    found.extend(rest.take_while(|row| row.name.starts_with(prefix)).map(Stored::to_api));
                })+
                found
            }

            /// Returns the versions of all rows that `audience` gets.
            #[must_use]
            pub fn versions(&self, audience: Audience) -> Vec<u64> {
                let mut versions = Vec::new();
                $(if Audience::$audience <= audience {
                    versions.extend(self.$table.values().map(|row| row.version));
                })+
                versions
            }

            /// Returns the version of a row, which is 0 if it does not exist, or `None` if its table is unknown.
            #[must_use]
            pub fn version_of(&self, id: &v1::BackupRowId) -> Option<u64> {
                match id.table.as_str() {
                    $(rows::$row::NAME => Some(self.version::<rows::$row>(&id.name)),)+
                    _ => None,
                }
            }

            /// Adds or replaces a row.
            ///
            /// # Errors
            ///
            /// Fails if its value is malformed, or belongs to none of the tables.
            pub fn put(&mut self, row: &v1::BackupRow) -> Result<(), Unreadable> {
                $(if row.value.as_ref().is_some_and(Any::is::<rows::$row>) {
                    self.$table.insert(row.name.clone(), Stored::from_api(row)?);
                    return Ok(());
                })+
                Err(Unreadable("the row belongs to no table of backups".into()))
            }

            /// Removes a row, if it exists.
            pub fn delete(&mut self, id: &v1::BackupRowId) {
                $(if id.table == rows::$row::NAME {
                    self.$table.remove(&id.name);
                })+
            }

            /// Returns whether no table has a row.
            #[must_use]
            pub fn is_empty(&self) -> bool {
                $(self.$table.is_empty())&&+
            }
        }
    };
}

backup_tables! {
    repositories: RepositoryConfig for Daemons,
    repository_secrets: RepositorySecret for OnRequest,
    repository_statuses: RepositoryStatus for Viewers,
    metadata_key: MetadataKey for OnRequest,
    saved_kit: SavedKit for OnRequest,
    catalogs: Catalog for OnRequest,
    lineages: Lineage for OnRequest,
    erased_volumes: ErasedVolume for OnRequest,
    policies: BackupPolicy for Viewers,
    policy_statuses: PolicyStatus for Viewers,
    volume_statuses: VolumeStatus for Viewers,
    drills: DrillResult for Viewers,
    daemons: DaemonStatus for Daemons,
    standby_sources: StandbySource for Daemons,
    standbys: Standby for Viewers,
    tiers: TierConfig for Viewers,
    cold_volumes: ColdVolume for Viewers,
    rules: Rule for Daemons,
    age_resets: AgeReset for Daemons,
    read_cache: ReadCache for Daemons,
    read_cache_secret: ReadCacheSecret for OnRequest,
}

impl BackupTables {
    /// Returns the value of the row with this type and name.
    #[must_use]
    pub fn find<T: SharedRow>(&self, name: &str) -> Option<&T> {
        T::table(self).get(name).map(|row| &row.value)
    }

    /// Like [`BackupTables::find`], but returns a copy.
    #[must_use]
    pub fn value<T: SharedRow>(&self, name: &str) -> Option<T> {
        self.find(name).cloned()
    }

    /// Like [`BackupTables::value`], but also returns the name and the version.
    #[must_use]
    pub fn get<T: SharedRow>(&self, name: &str) -> Option<Stored<T>> {
        T::table(self).get(name).cloned()
    }

    /// Returns the version of the row with this type and name, or 0 if there is none.
    #[must_use]
    pub fn version<T: SharedRow>(&self, name: &str) -> u64 {
        T::table(self).get(name).map_or(0, |row| row.version)
    }

    /// Returns the names and the values of a table, by name.
    pub fn named<T: SharedRow>(&self) -> impl Iterator<Item = (&str, &T)> {
        T::table(self).values().map(|row| (row.name.as_str(), &row.value))
    }

    /// Returns the values of a table, by name.
    pub fn values<T: SharedRow>(&self) -> impl Iterator<Item = &T> {
        self.named().map(|(_, value)| value)
    }

    /// Returns copies of the rows of a table, by name.
    #[must_use]
    pub fn all<T: SharedRow>(&self) -> Vec<Stored<T>> {
        T::table(self).values().cloned().collect()
    }
}

/// A job of the backup daemons. It is used like its row.
#[derive(Clone, PartialEq, Debug)]
pub struct Task {
    /// Its row in the table of jobs.
    pub row: JobRow,
    /// The decoded work of that row.
    pub work: Work,
}

impl Task {
    /// Returns `None` if the job has another type.
    #[must_use]
    pub fn of(row: &JobRow) -> Option<Task> {
        Some(Task { work: row.work.get::<TaskWork>()?.work?, row: row.clone() })
    }
}

impl Deref for Task {
    type Target = JobRow;
    fn deref(&self) -> &JobRow {
        &self.row
    }
}

impl DerefMut for Task {
    fn deref_mut(&mut self) -> &mut JobRow {
        &mut self.row
    }
}

/// All that decisions about backups depend on, at one log index. It is used like its tables.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct BackupState {
    /// The rows. Outside metad, the tables beyond the reader's [`Audience`] are empty.
    pub tables: BackupTables,
    /// The tasks, including the ones that have ended recently.
    pub tasks: BTreeMap<JobId, Task>,
    /// The schedules of backups, drills and upkeep.
    pub schedules: Vec<BackupSchedule>,
    /// The jumps of the cluster's clock.
    pub timeline: Timeline,
    /// Whether automatic deletions and overwrites wait for a review, because the metadata was restored.
    pub is_paused: bool,
    /// The cluster's feature level. It is 0 if the leader is of version 0.3.0.
    pub level: FeatureLevel,
}

impl Deref for BackupState {
    type Target = BackupTables;
    fn deref(&self) -> &BackupTables {
        &self.tables
    }
}

impl BackupState {
    /// Returns the part of the state that `audience` gets, without a revision and a time.
    #[must_use]
    pub fn to_api(&self, audience: Audience) -> v1::BackupState {
        let tasks = self.tasks.values().filter(|task| audience > Audience::Viewers || !task.has_ended());
        let row = |task: &Task| {
            // A checkpoint can have settings of a guest, which may be secret. Only a daemon that resumes the task needs it.
            let is_needed = audience > Audience::Viewers && !task.has_ended();
            let checkpoint = if is_needed { task.row.checkpoint.clone() } else { None };
            JobRow { result: None, checkpoint, ..task.row.clone() }
        };
        v1::BackupState {
            rows: self.list(|_, readers| readers <= audience, ""),
            tasks: tasks.map(row).collect(),
            schedules: self.schedules.clone(),
            timeline: Some(self.timeline.clone()),
            is_paused: self.is_paused,
            level: self.level.0.into(),
            ..v1::BackupState::default()
        }
    }

    /// Decodes the state that metad has sent.
    ///
    /// # Errors
    ///
    /// Fails if any row or task is unreadable, because that one may be what keeps a backup from being deleted.
    pub fn from_api(message: &v1::BackupState) -> Result<BackupState, Unreadable> {
        let mut state = BackupState {
            schedules: message.schedules.clone(),
            timeline: message.timeline.clone().unwrap_or_default(),
            is_paused: message.is_paused,
            level: FeatureLevel(u16::try_from(message.level).unwrap_or(u16::MAX)),
            ..BackupState::default()
        };
        for row in &message.rows {
            state.tables.put(row)?;
        }
        for row in &message.tasks {
            let task =
                Task::of(row).ok_or_else(|| Unreadable(format!("the work of job {} is unknown", row.id)))?;
            state.tasks.insert(row.id, task);
        }
        Ok(state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost_reflect::MessageDescriptor;
    use schema::reflect::{descriptor, fields};

    fn has_secret(message: &MessageDescriptor) -> bool {
        fields(message)
            .iter()
            .any(|field| field.is_secret || field.descriptor.kind().as_message().is_some_and(has_secret))
    }

    #[test]
    fn viewers_and_daemons_get_no_row_with_a_secret() {
        let mut state = BackupState::default();
        let mut secret_tables = Vec::new();
        for message in descriptor::<rows::Standby>().parent_pool().all_messages() {
            // An empty message of any type, so that a new table needs no change here.
            let url = format!("/{}", message.full_name());
            let value = Some(Any::decode(url.encode_to_vec().as_slice()).unwrap());
            let is_table = state.tables.put(&v1::BackupRow { value, ..Default::default() }).is_ok();
            if is_table && has_secret(&message) {
                secret_tables.push(message.full_name().to_owned());
            }
        }
        assert!(secret_tables.contains(&rows::RepositorySecret::full_name()));
        for audience in [Audience::Viewers, Audience::Daemons] {
            let sent = state.to_api(audience).rows;
            assert_eq!(sent.len(), state.versions(audience).len());
            for value in sent.into_iter().filter_map(|row| row.value) {
                assert!(!secret_tables.contains(&value.type_name().to_owned()), "{audience:?} get {value:?}");
            }
        }
    }

    #[test]
    fn a_daemon_gets_the_whole_state_or_an_error() {
        let mut state = BackupState { is_paused: true, ..BackupState::default() };
        state.timeline.jump(1, 2);
        let row = rows::ScheduleRow::new("p", Vec::new(), &rows::StartBackups {}, 1);
        state.schedules.push(BackupSchedule { row, last_slot_ms: 2 });
        state.tables.put(&rows::Standby::default().to_row("db")).unwrap();
        state.tasks.insert(JobId(1), Task::new(JobId(1), Work::Lifecycle(rows::LifecycleWork {}), 0));
        let message = state.to_api(Audience::Daemons);
        assert_eq!(BackupState::from_api(&message), Ok(state));

        let mut unknown_row = message.clone();
        unknown_row.rows[0].value = Some(Any::of(&rows::Period::default()));
        assert!(BackupState::from_api(&unknown_row).is_err());
        let mut unknown_work = message;
        unknown_work.tasks[0].work = Any::of(&TaskWork::default());
        assert!(BackupState::from_api(&unknown_work).is_err());
    }
}
