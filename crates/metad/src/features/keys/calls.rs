//! The calls that wrap or unwrap data keys. `keys.proto` documents those of administrators.

use super::{check, kit, samples, survey};
use crate::access::refuse;
use crate::driver::shutting_down;
use crate::rpc::dry_run;
use crate::rpc::execute::ClusterRpc;
use crate::rpc::members::Members;
use crate::rpc::routes::Routes;
use cluster::exports::keys::{key_views, needing, wrapped_keys};
use cluster::stored::{KeyErase, KeysImport, KeysRewrap};
use cluster::{MetaState, Op};
use errors::ErrorCode;
use grpc::v1;
use proto::control::{MetaRefusal, MetaResponse};
use proto::keys::{DataKeyId, WrappedKey};
use schema::rpc;
use std::collections::BTreeSet;
use tonic::Status;

/// The most keys in one Raft command, which is then about 200 KB long.
const KEYS_PER_COMMAND: usize = 1000;

pub fn register(routes: &mut Routes) {
    routes.unary(rpc::ListKeys, list);
    routes.unary(rpc::RotateKeys, rotate);
    routes.unary(rpc::ExportKeys, export);
    routes.unary(rpc::ImportKeys, import);
    routes.unary(rpc::EraseKey, erase);
    routes.unary(rpc::SaveKit, kit::save);
    routes.unary(rpc::OpenKit, kit::open);
}

fn unavailable(cause: &str) -> Status {
    // A new file would later be overwritten by the old one, together with the only key of the volumes created meanwhile.
    let fix = "blockctl key status. If encrypted volumes exist, bring their key file back from another host or from the \
               recovery kit, and do not create a new one. Before the first encrypted volume, run: blockctl key generate";
    refuse(ErrorCode::KEY_UNAVAILABLE, ["The wrapping key is unavailable", cause, fix])
}

/// Responds to a node's request for data keys. Every node may attach every volume, and so may have every key.
pub async fn unlock(members: &Members, ids: Vec<DataKeyId>) -> Result<MetaResponse, Status> {
    let refused = |reason| Ok(MetaResponse::Refused(MetaRefusal::KeyUnavailable { reason }));
    let look_up = move |state: &MetaState| {
        let stored = |id| wrapped_keys(state).get(&id).cloned().ok_or(id);
        BTreeSet::from_iter(ids).into_iter().map(stored).collect::<Result<Vec<_>, _>>()
    };
    let wrapped = match members.driver.read(look_up).await? {
        Ok(wrapped) => wrapped,
        Err(id) => {
            return refused(format!("the cluster lacks key {id}, which `blockctl key import` can restore"));
        }
    };
    let ids = Vec::from_iter(wrapped.iter().map(|key| key.id));
    match members.keys.with(move |file| file.unwrap(&wrapped)).await {
        Ok(keys) => Ok(MetaResponse::Keys(ids.into_iter().zip(keys).collect())),
        Err(reason) => {
            members.keys.record(Some(&reason));
            refused(reason)
        }
    }
}

/// Refuses the first use of the newest wrapping key unless all metads that respond have it. Otherwise the loss of this
/// host could take the only copy with it.
async fn check_distributed(members: &Members) -> Result<(), Status> {
    let name =
        members.keys.with(|file| Ok(file.current_name())).await.map_err(|cause| unavailable(&cause))?;
    if samples(members).await.iter().any(|key| key_wrapping::covers(&name, &key.wrapping_key)) {
        return Ok(());
    }
    let mut metads = survey(members, &[&name]).await;
    let lacking = Vec::from_iter(
        metads.extract_if(.., |metad| metad.responded && !metad.wrapping_keys.contains(&name)),
    );
    let Some(first) = lacking.first() else { return Ok(()) };
    let message = format!("The wrapping key {name} is not on all metadata servers");
    let hosts = Vec::from_iter(lacking.iter().map(|metad| &*metad.name)).join(", ");
    let cause = format!("on {}, {}", first.name, first.error);
    Err(refuse(
        ErrorCode::KEY_NOT_ON_ALL_METADS,
        [&message, &cause, &format!("copy the key file to {hosts}")],
    ))
}

/// Generates and wraps the data keys of `count` new volumes.
pub async fn new_keys(members: &Members, count: usize) -> Result<Vec<WrappedKey>, Status> {
    check_distributed(members).await?;
    let generate = move || Vec::from_iter(std::iter::repeat_with(key_wrapping::generate).take(count));
    let samples = samples(members).await;
    let wrapped = members.keys.with(move |file| {
        // A file that lacks a key in use will be replaced by the right one, so no new volume may depend on it.
        file.unwrap(&samples)?;
        file.wrap(&generate())
    });
    wrapped.await.map_err(|cause| unavailable(&cause))
}

async fn read_keys<T: Send + 'static>(metad: &ClusterRpc, read: fn(&MetaState) -> T) -> Result<T, Status> {
    metad.leadership.confirm().await?;
    metad.driver.read(read).await.map_err(shutting_down)
}

/// Wraps `wrapped` again with the newest wrapping key, and commits the result with the operation `op`.
async fn rewrap(
    metad: &ClusterRpc,
    wrapped: &[WrappedKey],
    op: fn(Vec<WrappedKey>) -> Op,
) -> Result<(), Status> {
    for batch in wrapped.chunks(KEYS_PER_COMMAND).map(<[_]>::to_vec) {
        let keys = metad.members.keys.with(move |file| file.wrap(&file.unwrap(&batch)?)).await;
        let keys = keys.map_err(|cause| unavailable(&cause))?;
        metad.members.submit(&[], op(keys)).await?;
    }
    Ok(())
}

async fn list(metad: ClusterRpc, _: v1::ListKeysRequest) -> Result<v1::Keys, Status> {
    let keys = read_keys(&metad, key_views).await?;
    Ok(v1::Keys { keys, metads: check(&metad.members, true).await })
}

async fn rotate(metad: ClusterRpc, request: v1::RotateKeysRequest) -> Result<v1::KeysRotated, Status> {
    metad.leadership.confirm().await?;
    check_distributed(&metad.members).await?;
    let samples = samples(&metad.members).await;
    let is_real = dry_run::current().is_none();
    let newest = metad.members.keys.with(move |file| {
        file.unwrap(&samples)?;
        if is_real && !request.rewrap_only {
            file.rotate()?;
        }
        // Only a wrapped key reveals the version that a key service uses.
        let name = file.wrap(&[key_wrapping::generate()])?.remove(0).wrapping_key;
        let kind = if file.is_in_vault() { v1::WrappingKind::Vault } else { v1::WrappingKind::File };
        Ok((name, kind))
    });
    let (wrapping_key, kind) = newest.await.map_err(|cause| unavailable(&cause))?;
    dry_run::stop()?;
    let mut outdated =
        read_keys(&metad, |state| Vec::from_iter(wrapped_keys(state).values().cloned())).await?;
    // A key service at another address can have a different key of the same name, so its keys are always wrapped again.
    outdated.retain(|key| key.wrapping_key != wrapping_key || kind == v1::WrappingKind::Vault);
    rewrap(&metad, &outdated, |keys| KeysRewrap { keys }.into()).await?;
    outdated.retain(|key| key.wrapping_key != wrapping_key);
    let rewrapped = outdated.len() as u64;
    let replaced =
        BTreeSet::from_iter(outdated.into_iter().map(|key| key.wrapping_key)).into_iter().collect();
    Ok(v1::KeysRotated { wrapping_key, rewrapped, replaced, wrapping_kind: kind.into() })
}

async fn export(metad: ClusterRpc, _: v1::ExportKeysRequest) -> Result<v1::KeyExport, Status> {
    let export = read_keys(&metad, |state| {
        let stored = wrapped_keys(state);
        let text =
            key_wrapping::export::write(stored.iter().map(|(id, key)| (key.clone(), needing(state, *id))));
        v1::KeyExport { text, keys: stored.len() as u64 }
    });
    export.await
}

async fn import(metad: ClusterRpc, request: v1::KeyExport) -> Result<v1::KeysImported, Status> {
    let wrapped = key_wrapping::export::read(&request.text).map_err(|cause| {
        refuse(
            ErrorCode::INVALID_KEY_EXPORT,
            ["The keys cannot be imported", &cause.to_string(), "import another file"],
        )
    })?;
    let stored = read_keys(&metad, |state| BTreeSet::from_iter(wrapped_keys(state).keys().copied())).await?;
    check_distributed(&metad.members).await?;
    rewrap(&metad, &wrapped, |keys| KeysImport { keys }.into()).await?;
    let added = wrapped.iter().filter(|key| !stored.contains(&key.id)).count() as u64;
    Ok(v1::KeysImported { keys: wrapped.len() as u64, added })
}

async fn erase(metad: ClusterRpc, request: v1::EraseKeyRequest) -> Result<v1::Done, Status> {
    let key = request.id.parse().map_err(Status::invalid_argument)?;
    metad.members.submit(&request.request_id, KeyErase { key }.into()).await?;
    Ok(v1::Done {})
}
