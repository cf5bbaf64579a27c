//! The property `encryption`: which new volumes are encrypted, and what a project that requires encryption refuses.

use super::resolve::{layers, volumes_of_project};
use crate::features::keys;
use crate::state::MetaState;
use proto::VolumeId;
use proto::text::abbreviate;
use schema::catalog::{Layers, OFF, Source};
use schema::properties::Property;
use schema::refusal::KeyRefusal;

/// Decides whether the new volume `name` is encrypted, and returns the origin of that decision if it is. `source` is
/// the volume that it clones.
pub(super) fn resolve_encryption(
    state: &MetaState,
    name: &str,
    layers: &Layers<'_>,
    source: Option<VolumeId>,
) -> Result<Option<Source>, KeyRefusal> {
    let setting = layers.get(Property::Encryption).map(|(value, origin)| (value.name() != Some(OFF), origin));
    let is_declined = setting == Some((false, Source::Local));
    let inherits = source.is_some_and(|source| keys::key_of_volume(state, source).is_some());
    let reads_plaintext = source.is_some_and(|source| !is_fully_encrypted(state, source));
    match layers.requirement() {
        Some(source) if is_declined || reads_plaintext => {
            Err(KeyRefusal::Required { name: name.into(), source })
        }
        None if inherits && is_declined => Err(KeyRefusal::SourceEncrypted { name: name.into() }),
        required => {
            let chosen = setting.filter(|(is_on, _)| *is_on).map(|(_, origin)| origin);
            Ok(chosen.or(required).or(inherits.then_some(Source::Local)))
        }
    }
}

/// Returns whether all data of the volume is encrypted, including the data that it inherits.
pub(super) fn is_fully_encrypted(state: &MetaState, volume: VolumeId) -> bool {
    keys::key_of_volume(state, volume).is_some() && !keys::inherits_plaintext(state, volume)
}

/// Refuses to give an unencrypted volume the name `name` if the project of that name requires encryption.
pub(super) fn check_encrypted(state: &MetaState, name: &str, is_encrypted: bool) -> Result<(), KeyRefusal> {
    let unmet = layers(state, name, None).requirement().filter(|_| !is_encrypted);
    unmet.map_or(Ok(()), |source| Err(KeyRefusal::Required { name: name.into(), source }))
}

/// Refuses to make a project require encryption while it has unencrypted volumes.
pub(super) fn check_all_encrypted(state: &MetaState, project: &str) -> Result<(), KeyRefusal> {
    let plain = volumes_of_project(state, project).filter(|volume| !is_fully_encrypted(state, *volume));
    let names = Vec::from_iter(plain.map(|volume| state.volumes()[&volume].name.clone()));
    if names.is_empty() {
        return Ok(());
    }
    Err(KeyRefusal::Unencrypted { project: project.into(), volumes: abbreviate(&names) })
}
