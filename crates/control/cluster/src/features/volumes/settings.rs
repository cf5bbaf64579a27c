//! Reads the settings of a volume from a request, and checks that the caller may choose them.

use crate::core::calls::call::{Call, Result};
use crate::features::projects;
use crate::state::MetaState;
use crate::stored::{Class, ClassChange, VolumeSet};
use proto::VolumeId;
use proto::limits::{CHUNK_SHIFT_DEFAULT, CHUNK_SHIFT_MAX, CHUNK_SHIFT_MIN, COPIES_MAX};
use proto::names::project_of;
use schema::catalog::Config;
use schema::properties::{Property, Value};
use schema::refusal::AdminRefusal;
use schema::roles::Callers;
use schema::roles::privileges::{ERASE, Privilege, SET_LIMITS};
use schema::rows::Owner;
use schema::v1;

/// Changing `created_by_job`. Such a volume gets no scheduled backups, and its job may erase it.
const ASSIGN_TO_JOB: Privilege =
    Privilege { callers: Callers::CLUSTER_ADMINS, action: "assign a volume to a job" };

/// Setting or removing a label that begins with `pve.`. Proxmox VE uses the volume because of them, and they can end its
/// backups.
const LABEL_FOR_PROXMOX: Privilege = Privilege {
    callers: Callers::CLUSTER_ADMINS,
    action: "change the labels of Proxmox VE, which begin with pve.",
};

/// Converts a chunk size in bytes to its base-2 logarithm. Zero selects the default.
pub(super) fn chunk_shift(bytes: u64) -> Result<u8> {
    if bytes == 0 {
        return Ok(CHUNK_SHIFT_DEFAULT);
    }
    if !bytes.is_power_of_two() {
        return Err(AdminRefusal::BadChunkSize { low: 1 << CHUNK_SHIFT_MIN, high: 1 << CHUNK_SHIFT_MAX });
    }
    Ok(u8::try_from(bytes.trailing_zeros()).expect("a u64 has at most 64 trailing zeros"))
}

fn narrow_copies(copies: u32) -> Result<u8> {
    u8::try_from(copies).map_err(|_| AdminRefusal::BadCopies { copies, max: COPIES_MAX })
}

fn narrow_minimum(min_in_sync: u32, copies: u8) -> Result<u8> {
    u8::try_from(min_in_sync).map_err(|_| AdminRefusal::BadMinInSync { min_in_sync, copies })
}

/// Builds the replication settings of a new volume, using defaults for fields that are 0.
pub(crate) fn class_of_new(request: &v1::CreateVolumeRequest) -> Result<Class> {
    let mut class = match narrow_copies(request.copies)? {
        // An explicit minimum asks for redundancy that fewer copies might not provide.
        0 => Class { automatic: request.min_in_sync == 0, ..Class::default() },
        copies => Class::of_copies(copies),
    };
    if request.min_in_sync != 0 {
        class.min_in_sync = narrow_minimum(request.min_in_sync, class.copies())?.into();
    }
    class.write_through = request.write_through();
    class.wait_when_degraded = !request.fail_when_degraded();
    Ok(class)
}

fn parse_config(call: &Call, config: Option<&v1::VolumeConfig>) -> Result<Config> {
    let Some(config) = config else { return Ok(Config::default()) };
    if config.created_by_job.is_some() {
        call.require(ASSIGN_TO_JOB)?;
    }
    if config.labels.keys().chain(&config.remove_labels).any(|key| key.starts_with("pve.")) {
        call.require(LABEL_FOR_PROXMOX)?;
    }
    Ok(Config {
        properties: projects::parse_edits(Owner::Volume, &config.properties)?,
        labels: config.labels.clone(),
        remove_labels: config.remove_labels.iter().cloned().collect(),
        created_by_job: config.created_by_job.clone(),
        key: None,
    })
}

/// Returns the configuration of a new volume, unless it changes limits of its project that the caller may not change.
pub(crate) fn config_of_new(
    state: &MetaState,
    call: &Call,
    request: &v1::CreateVolumeRequest,
) -> Result<Config> {
    let mut config = parse_config(call, request.config.as_ref())?;
    config.key.clone_from(&call.inputs.new_key);
    // These fields count as the volume's own properties, so that its class and its project do not override them.
    let number = |number: u64| (number != 0).then_some(Value::Number(number));
    let fields = [
        (Property::MinInSync, number(request.min_in_sync.into())),
        (Property::ChunkSize, number(request.chunk_bytes)),
        (Property::WriteThrough, request.write_through.map(Value::switch)),
        (Property::FailWhenDegraded, request.fail_when_degraded.map(Value::switch)),
    ];
    for (property, value) in fields.into_iter().filter(|(_, value)| value.is_some()) {
        config.properties.entry(property).or_insert(value);
    }
    if let Some(project) = project_of(&request.name)
        && projects::changes_limits(state, &config.properties, projects::default_class(state, project))
    {
        call.require(SET_LIMITS)?;
    }
    Ok(config)
}

/// The settings that a `SetVolume` call changes.
pub(super) struct Update {
    change: ClassChange,
    config: Config,
}

impl Update {
    /// Refuses only numbers that do not fit into a byte. The command checks their ranges.
    pub fn parse(call: &Call, request: &v1::SetVolumeRequest) -> Result<Update> {
        if let Some(copies) = request.copies {
            narrow_copies(copies)?;
        }
        if let Some(minimum) = request.min_in_sync {
            narrow_minimum(minimum, COPIES_MAX)?;
        }
        let change = ClassChange { copies: request.copies, min_in_sync: request.min_in_sync };
        Ok(Update { change, config: parse_config(call, request.config.as_ref())? })
    }

    /// Fails unless the caller may make this change to the live volume.
    pub fn authorize(&self, state: &MetaState, call: &Call, volume: VolumeId) -> Result<()> {
        let row = &state.volumes()[&volume];
        let edits = &self.config.properties;
        if self.endangers(state.branches()[&row.branch].class) {
            call.require(ERASE)?;
        }
        if project_of(&row.name).is_some()
            && projects::changes_limits(state, edits, projects::class_of(state, volume))
        {
            call.require(SET_LIMITS)?;
        }
        if let Some(scope) = call.scope()
            && call.is_provisioner()
            && !self.sets_only_limits()
        {
            return Err(scope.forbid("set anything but iops, throughput and burst of its own volumes"));
        }
        Ok(())
    }

    /// Returns the new number of copies. As in the command, the property overrides the request's field.
    pub fn copies(&self) -> Option<u64> {
        self.number(Property::Copies).or(self.change.copies.map(u64::from))
    }

    pub fn into_command(self, volume: VolumeId) -> VolumeSet {
        VolumeSet {
            volume,
            change: self.change,
            edits: projects::property_edits(&self.config.properties),
            labels: self.config.labels,
            remove_labels: self.config.remove_labels.into_iter().collect(),
            created_by_job: self.config.created_by_job,
        }
    }

    fn number(&self, property: Property) -> Option<u64> {
        self.config.properties.get(&property)?.as_ref()?.number()
    }

    /// Returns whether the change lowers the volume's redundancy, makes it expire, or takes away its trash. A new class
    /// does none of that, because a volume takes these properties from its class only when it is created.
    fn endangers(&self, old: Class) -> bool {
        let minimum = self.number(Property::MinInSync).or(self.change.min_in_sync.map(u64::from));
        self.copies().is_some_and(|copies| copies < u64::from(old.copies))
            || minimum.is_some_and(|minimum| minimum < u64::from(old.min_in_sync))
            || self.number(Property::ExpiresAfter).is_some()
            || self.config.properties.get(&Property::ClaimTrash) == Some(&Some(Value::switch(false)))
    }

    fn sets_only_limits(&self) -> bool {
        let Config { properties, labels, remove_labels, .. } = &self.config;
        let is_rest_kept =
            self.change == ClassChange::default() && labels.is_empty() && remove_labels.is_empty();
        is_rest_kept
            && !properties.is_empty()
            && properties.keys().all(|key| key.is_limit() || key.is_claim_limit())
    }
}
