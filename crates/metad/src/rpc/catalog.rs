//! Converts the requests for projects, classes and properties. `projects.proto` documents them.

use crate::rpc::convert::{refused, stored_keys, stored_labels};
use api::v1;
use cluster::features::projects::{
    CatalogRequest, Config, Edits, Owner, Property, Value, WriteMode, property,
};
use cluster::{AdminRefusal, AdminRequest, Class, ClassChange};
use std::collections::BTreeMap;
use tonic::Status;

fn edits(owner: Owner, properties: &BTreeMap<String, String>) -> Result<Edits, Status> {
    let pairs = properties.iter().map(|(key, value)| (key.as_str(), value.as_str()));
    property::parse(owner, pairs).map_err(|refusal| refused(&refusal.into()))
}

pub fn config(config: Option<&v1::VolumeConfig>) -> Result<Config, Status> {
    let Some(config) = config else { return Ok(Config::default()) };
    Ok(Config {
        properties: edits(Owner::Volume, &config.properties)?,
        labels: stored_labels(config.labels.clone(), config.marks.as_ref())?,
        remove_labels: stored_keys(&config.remove_labels, config.unmark.as_ref())?,
        key: None,
    })
}

pub fn define(owner: Owner, request: &v1::SetDefinitionRequest) -> Result<AdminRequest, Status> {
    let mode = match request.mode() {
        v1::WriteMode::Update => WriteMode::Update,
        v1::WriteMode::Create => WriteMode::Create,
        v1::WriteMode::Replace => WriteMode::Replace,
    };
    let name = request.name.clone();
    let edits = edits(owner, &request.properties)?;
    Ok(AdminRequest::Catalog(CatalogRequest::Define { owner, name, mode, edits }))
}

pub fn delete(owner: Owner, request: &v1::DeleteDefinitionRequest) -> AdminRequest {
    AdminRequest::Catalog(CatalogRequest::Delete { owner, name: request.name.clone() })
}

pub fn list(owner: Owner) -> AdminRequest {
    AdminRequest::Catalog(CatalogRequest::List { owner })
}

/// Returns the configuration of a new volume. The settings that have fields of their own in the request count as the
/// volume's own properties, so that its class and its project do not override them.
pub fn config_of_new(request: &v1::CreateVolumeRequest) -> Result<Config, Status> {
    let mut config = config(request.config.as_ref())?;
    let number = |number| (number != 0).then_some(Value::Number(number));

    let fields = [
        (Property::MinInSync, number(request.min_in_sync.into())),
        (Property::ChunkSize, number(request.chunk_bytes)),
        (Property::WriteThrough, request.write_through.map(Value::switch)),
        (Property::FailWhenDegraded, request.fail_when_degraded.map(Value::switch)),
    ];
    for (property, value) in fields.into_iter().filter(|(_, value)| value.is_some()) {
        config.properties.entry(property).or_insert(value);
    }
    Ok(config)
}

/// Builds the replication settings of a new volume, using defaults for fields that are 0.
pub fn class(args: &v1::CreateVolumeRequest) -> Result<Class, Status> {
    let too_many =
        |_| refused(&AdminRefusal::BadCopies { copies: args.copies, max: proto::limits::COPIES_MAX });
    let mut class = match u8::try_from(args.copies).map_err(too_many)? {
        // An explicit minimum asks for redundancy that fewer copies might not provide.
        0 => Class { automatic: args.min_in_sync == 0, ..Class::default() },
        n => Class::of_copies(n),
    };
    if args.min_in_sync != 0 {
        let bad = AdminRefusal::BadMinInSync { min_in_sync: args.min_in_sync, copies: class.copies };
        class.min_in_sync = u8::try_from(args.min_in_sync).map_err(|_| refused(&bad))?;
    }
    class.write_through = args.write_through();
    class.wait_when_degraded = !args.fail_when_degraded();
    Ok(class)
}

/// Converts a chunk size in bytes to its base-2 logarithm. Zero selects the default.
pub fn chunk_shift(bytes: u64) -> Result<Option<u8>, Status> {
    if bytes == 0 {
        return Ok(None);
    }
    if !bytes.is_power_of_two() {
        let low = 1 << proto::limits::CHUNK_SHIFT_MIN;
        let high = 1 << proto::limits::CHUNK_SHIFT_MAX;
        return Err(refused(&AdminRefusal::BadChunkSize { low, high }));
    }
    Ok(Some(u8::try_from(bytes.trailing_zeros()).expect("a u64 has at most 64 trailing zeros")))
}

/// Narrows the numbers of a `SetVolume` request. The state machine checks their ranges.
pub fn class_change(args: &v1::SetVolumeRequest) -> Result<ClassChange, Status> {
    let max = proto::limits::COPIES_MAX;
    let copies = |n| u8::try_from(n).map_err(|_| refused(&AdminRefusal::BadCopies { copies: n, max }));
    let minimum =
        |n| u8::try_from(n).map_err(|_| refused(&AdminRefusal::BadMinInSync { min_in_sync: n, copies: max }));
    Ok(ClassChange {
        copies: args.copies.map(copies).transpose()?,
        min_in_sync: args.min_in_sync.map(minimum).transpose()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use errors::ErrorCode;

    fn code(args: &v1::CreateVolumeRequest) -> Option<ErrorCode> {
        class(args).err().map(|s| api::error::detail(&s).expect("the status has an ErrorDetail").error_code())
    }

    #[test]
    fn copy_counts_above_255_are_rejected_not_truncated() {
        let request =
            |copies, min_in_sync| v1::CreateVolumeRequest { copies, min_in_sync, ..Default::default() };
        assert_eq!(code(&request(300, 0)), Some(ErrorCode::INVALID_COPIES));
        assert_eq!(code(&request(3, 256)), Some(ErrorCode::INVALID_MIN_IN_SYNC));
        assert_eq!(code(&request(3, 2)), None);
        let error = class(&request(300, 0)).unwrap_err();
        assert_eq!(error.message(), "Invalid number of copies: 300");
    }
}
