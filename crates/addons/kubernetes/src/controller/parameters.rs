//! The parameters of a StorageClass and of a VolumeAttributesClass, and the requested size.

use crate::names::{self, MKFS_OPTIONS_KEY, PROJECT_KEY, PROJECT_MAX};
use crate::{Result, v1};
use grpc::v1 as meta;
use proto::limits::{COPIES_MAX, NAME_MAX, VOLUME_SIZE_MAX};
use proto::names::project_of;
use schema::properties::Property;
use schema::rows::Owner;
use std::collections::{BTreeMap, HashMap};
use tonic::Status;

/// The prefix of the parameters that the sidecars interpret or add.
pub const KUBERNETES_PREFIX: &str = "csi.storage.k8s.io/";
/// The number of copies that metad gives a volume by default, if there are enough nodes.
const DEFAULT_COPIES: u32 = 3;
const SIZE_STEP: u64 = 1 << 20;
const DEFAULT_SIZE: u64 = 1 << 30;

/// The keys and values of a volume's properties in blockd.
pub type Properties = BTreeMap<String, String>;

/// Returns the properties that the parameters of a VolumeAttributesClass set on `volume`. The limits within a project
/// belong to blockd's administrator, so a claim there has limits of its own, which can only lower them.
pub fn parse_mutable(volume: &str, entries: &HashMap<String, String>) -> Result<Properties> {
    let own = entries.iter().filter(|(key, _)| !key.starts_with(KUBERNETES_PREFIX));
    own.map(|(key, value)| {
        match Property::CLAIM_LIMITS.iter().find(|(limit, _)| limit.key() == key.as_str()) {
            Some((_, of_claim)) if project_of(volume).is_some() => Ok((of_claim.to_string(), value.clone())),
            Some(_) => Ok((key.clone(), value.clone())),
            None => Err(Status::invalid_argument(format!(
                "the parameter {key} is unknown; the parameters of a VolumeAttributesClass are {}",
                Property::CLAIM_LIMITS.map(|(limit, _)| limit.key()).join(", ")
            ))),
        }
    })
    .collect()
}

/// Returns the properties that a StorageClass can set, by their keys in camel case.
fn class_properties() -> BTreeMap<String, Property> {
    // Kubernetes decides about the size and the end of its volumes. `encrypted` stands for `encryption`, and `trash`
    // for `claim_trash`.
    let excluded = [Property::GrowUpTo, Property::ExpiresAfter, Property::Encryption, Property::ClaimTrash];
    let camel_case = |key: &str| {
        let mut words = key.split('_');
        let first = words.next().unwrap_or_default().to_owned();
        words.fold(first, |key, word| key + &word[..1].to_uppercase() + &word[1..])
    };
    let all = Property::of(Owner::Volume)
        .filter(|property| !excluded.contains(property) && !property.is_claim_limit());
    all.map(|property| (camel_case(property.key()), property)).collect()
}

#[derive(Default, Debug)]
pub struct Parameters {
    pub project: Option<String>,
    pub class: Option<String>,
    /// The properties that the driver only passes on.
    properties: Properties,
    pub copies: Option<u32>,
    pub min_in_sync: Option<u32>,
    pub write_through: bool,
    /// Whether the volume must be encrypted. Otherwise its class, its project or its source decides.
    pub encrypted: bool,
    /// Whether pods may run only on nodes with a replica.
    pub locality_required: bool,
    /// Whether claims may be ReadWriteMany, with which a second pod takes the volume from the first.
    pub live_migration: bool,
    pub mkfs_options: Option<String>,
}

impl Parameters {
    pub fn parse(entries: &HashMap<String, String>) -> Result<Parameters> {
        let mut parsed = Parameters::default();
        for (key, value) in entries.iter().filter(|(key, _)| !key.starts_with(KUBERNETES_PREFIX)) {
            let invalid = |expected: &str| {
                Status::invalid_argument(format!(
                    "the parameter {key} is \"{value}\", but must be {expected}"
                ))
            };
            let count = || {
                let count = value.parse().ok().filter(|count| (1..=COPIES_MAX.into()).contains(count));
                count.ok_or_else(|| invalid(&format!("a number from 1 to {COPIES_MAX}")))
            };
            let flag = || value.parse::<bool>().map_err(|_| invalid("true or false"));
            let name = |max: usize| match names::is_valid(value) && value.len() <= max {
                true => Ok(Some(value.clone())),
                false => Err(invalid(&format!("a name of at most {max} characters"))),
            };
            match (key.as_str(), value.as_str()) {
                (PROJECT_KEY, _) => parsed.project = name(PROJECT_MAX)?,
                ("class", _) => parsed.class = name(NAME_MAX)?,

                ("copies", _) => parsed.copies = Some(count()?),
                ("minInSync", _) => parsed.min_in_sync = Some(count()?),
                ("writeThrough", _) => parsed.write_through = flag()?,
                ("encrypted", _) => parsed.encrypted = flag()?,
                ("liveMigration", _) => parsed.live_migration = flag()?,
                ("trash", "true") => {}
                ("trash", "false") => {
                    drop(parsed.properties.insert(Property::ClaimTrash.to_string(), "off".into()))
                }
                ("trash", _) => return Err(invalid("true or false")),
                ("locality", "preferred") => {}
                ("locality", "required") => parsed.locality_required = true,
                ("locality", _) => return Err(invalid("preferred or required")),
                (MKFS_OPTIONS_KEY, _) => parsed.mkfs_options = Some(value.clone()),
                ("rewind" | "snapshotPolicy", _) => {
                    return Err(Status::invalid_argument(format!(
                        "plans have replaced the parameter {key}; remove it, give the StorageClass the parameter \
                         class, and run: blockctl plan set NAME --for class:CLASS"
                    )));
                }
                _ if let Some(property) = class_properties().get(key) => {
                    property.parse(value).ok_or_else(|| invalid(property.spec().values))?;
                    parsed.properties.insert(property.key().into(), value.clone());
                }
                _ => {
                    let properties = Vec::from_iter(class_properties().into_keys()).join(", ");
                    return Err(Status::invalid_argument(format!(
                        "the parameter {key} is unknown; the known parameters are {properties}, encrypted, \
                         trash, locality, liveMigration, {MKFS_OPTIONS_KEY}, {PROJECT_KEY} and {KUBERNETES_PREFIX}*"
                    )));
                }
            }
        }
        Ok(parsed)
    }

    /// Returns the configuration of a new volume that also has the properties `mutable`.
    pub fn config(&self, mutable: &Properties) -> meta::VolumeConfig {
        // Without a class, a clone would take the class and the limits of its source. In a project it must, because
        // `none` would override the project's class.
        let class = self.class.clone().or_else(|| self.project.is_none().then(|| "none".into()));
        // `off` would override the class and the project, and metad would refuse it for an encrypted source.
        let encryption = self.encrypted.then(|| "on".into());
        // Kubernetes decides when the volume is deleted, unless the StorageClass itself sets a lifetime.
        let own = [("class", class), ("encryption", encryption), ("expires_after", Some("none".into()))];
        let own = own.into_iter().filter_map(|(key, value)| Some((key.into(), value?)));
        meta::VolumeConfig {
            properties: own.chain(self.properties.clone()).chain(mutable.clone()).collect(),
            ..Default::default()
        }
    }

    /// Returns the request for the space of volumes with these parameters.
    pub fn capacity_request(&self) -> meta::ShowCapacityRequest {
        let mut properties = self.config(&Properties::new()).properties;
        properties.extend(self.copies.map(|copies| ("copies".to_owned(), copies.to_string())));
        properties.extend(self.min_in_sync.map(|minimum| ("min_in_sync".to_owned(), minimum.to_string())));
        meta::ShowCapacityRequest { project: self.project.clone().unwrap_or_default(), properties }
    }

    /// Returns the `copies` for the request that clones `source`. With 0, the clone takes the copies of its class or
    /// project if they have any, and all other replication settings from its source.
    pub fn copies_of_clone(&self, source: &meta::Volume, nodes: &[meta::StorageNode]) -> Result<u32> {
        let may_inherit = self.class.is_some() || self.project.is_some();
        if !may_inherit || self.copies.is_some() || self.min_in_sync.is_some() {
            Ok(self.effective_copies(nodes))
        } else if source.write_through || !self.write_through {
            Ok(0)
        } else {
            Err(Status::invalid_argument(format!(
                "writeThrough is {} for the source {}; to give a copy another value, a StorageClass with a class or \
                 a project must also have the parameter copies",
                source.write_through, source.name
            )))
        }
    }

    /// Returns the number of copies that a new volume gets, unless its class or project sets them.
    pub fn effective_copies(&self, nodes: &[meta::StorageNode]) -> u32 {
        let with_drives = nodes.iter().filter(|node| node.capacity > 0).count();
        match (self.copies, self.min_in_sync) {
            (Some(copies), _) => copies,
            (None, Some(_)) => DEFAULT_COPIES,
            (None, None) => u32::try_from(with_drives).unwrap_or(u32::MAX).clamp(1, DEFAULT_COPIES),
        }
    }

    /// Describes the first setting of `volume` that contradicts these parameters.
    pub fn conflict(&self, volume: &meta::Volume) -> Option<String> {
        let class = if volume.class.is_empty() { "none" } else { &volume.class };
        if self.project.as_deref() != project_of(&volume.name) {
            Some(format!("project is {}", project_of(&volume.name).unwrap_or("not set")))
        } else if self.class.as_ref().is_some_and(|wanted| wanted != class) {
            Some(format!("class is {class}"))
        } else if self.encrypted && volume.key.is_empty() {
            Some("it is not encrypted".into())
        } else if self.copies.is_some_and(|copies| copies != volume.copies) {
            Some(format!("copies is {}", volume.copies))
        } else if self.min_in_sync.is_some_and(|minimum| minimum != volume.min_in_sync) {
            Some(format!("minInSync is {}", volume.min_in_sync))
        } else {
            let is_inherited = volume.write_through && (self.class.is_some() || self.project.is_some());
            (self.write_through != volume.write_through && !is_inherited)
                .then(|| format!("writeThrough is {}", volume.write_through))
        }
    }
}

/// The sizes that a request accepts, in bytes.
#[derive(Clone, Copy)]
pub struct SizeRange {
    pub required: u64,
    limit: u64,
}

impl SizeRange {
    pub fn parse(range: Option<v1::CapacityRange>) -> Result<SizeRange> {
        let range = range.unwrap_or_default();
        match (u64::try_from(range.required_bytes), u64::try_from(range.limit_bytes)) {
            (Ok(required), Ok(0)) => Ok(SizeRange { required, limit: VOLUME_SIZE_MAX }),
            (Ok(required), Ok(limit)) if required <= limit => {
                Ok(SizeRange { required, limit: limit.min(VOLUME_SIZE_MAX) })
            }
            _ => {
                Err(Status::invalid_argument("capacity_range is negative, or its limit is below its minimum"))
            }
        }
    }

    pub fn contains(self, size: u64) -> bool {
        (self.required..=self.limit).contains(&size)
    }

    /// Replaces a missing minimum with the default size, as far as the limit allows.
    pub fn or_default(self) -> SizeRange {
        let default = DEFAULT_SIZE.min(self.limit / SIZE_STEP * SIZE_STEP);
        SizeRange { required: if self.required == 0 { default } else { self.required }, ..self }
    }

    /// Returns the smallest whole number of MiB in the range that is at least `minimum`.
    pub fn choose(self, minimum: u64) -> Result<u64> {
        let size = self.required.max(minimum).max(1).next_multiple_of(SIZE_STEP);
        if size > self.limit {
            return Err(Status::out_of_range(format!(
                "the volume needs {size} bytes, but the limit is {}; a volume is a multiple of 1 MiB up to \
                 16 TiB, and must hold its source or its file system",
                self.limit
            )));
        }
        Ok(size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_storage_class_passes_on_the_properties_of_a_volume() {
        let parse = |key: &str, value: &str| Parameters::parse(&[(key.into(), value.into())].into());
        assert_eq!(
            parse("chunkSize", "64MiB").unwrap().config(&Properties::new()).properties["chunk_size"],
            "64MiB"
        );
        assert!(parse("chunkSize", "65MiB").is_err() && parse("expiresAfter", "1d").is_err());
        let chart = include_str!("../../../../../deploy/helm/blockd-csi/values.schema.json");
        for key in class_properties().keys() {
            assert!(chart.contains(&format!("\"{key}\": {{")), "the chart refuses {key}");
        }
    }

    #[test]
    fn invalid_parameters_are_refused_with_the_alternatives() {
        let parse = |key: &str, value: &str| Parameters::parse(&[(key.into(), value.into())].into());
        assert!(parse("replicas", "2").unwrap_err().message().contains("class, compression, copies"));
        assert!(parse("snapshotPolicy", "daily").unwrap_err().message().contains("--for class:"));
        assert!(parse("copies", "0").unwrap_err().message().contains("from 1 to 5"));
        assert!(parse("encrypted", "yes").unwrap_err().message().contains("true or false"));
        assert!(parse("locality", "strict").unwrap_err().message().contains("preferred or required"));
        assert!(parse("project", "../lab").unwrap_err().message().contains("a name of at most 64"));
        assert!(parse("csi.storage.k8s.io/pvc/name", "data").is_ok());
    }

    #[test]
    fn sizes_are_rounded_up_within_the_range() {
        let choose = |required_bytes, limit_bytes, minimum| {
            let range = SizeRange::parse(Some(v1::CapacityRange { required_bytes, limit_bytes }));
            range.and_then(|range| range.or_default().choose(minimum)).map_err(|error| error.code())
        };
        assert_eq!(choose(1_000_000_000, 0, 0), Ok(954 << 20));
        assert_eq!(choose(1, 0, 300 << 20), Ok(300 << 20));
        assert_eq!(choose(0, 0, 0), Ok(1 << 30));
        assert_eq!(choose(0, 3_000_000, 0), Ok(2 << 20));
        assert_eq!(choose(1000, 1000, 0), Err(tonic::Code::OutOfRange));
        assert_eq!(choose(i64::MAX, 0, 0), Err(tonic::Code::OutOfRange));
        assert_eq!(choose(-1, 0, 0), Err(tonic::Code::InvalidArgument));
    }
}
