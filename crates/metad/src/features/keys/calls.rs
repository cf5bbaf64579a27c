//! The calls that wrap or unwrap data keys. `keys.proto` documents those of administrators.

use super::{check, samples, survey};
use crate::access::refuse;
use crate::driver::shutting_down;
use crate::rpc::execute::ClusterRpc;
use crate::rpc::members::Members;
use crate::rpc::{RpcResult, dry_run};
use api::v1;
use cluster::features::keys::KeyOp;
use cluster::{AdminRequest, MetaState};
use errors::ErrorCode;
use proto::control::{MetaRefusal, MetaResponse};
use proto::keys::{DataKeyId, WrappedKey};
use std::collections::BTreeSet;
use tonic::{Response, Status};

/// The most keys in one Raft command, which is then about 200 KB long.
const KEYS_PER_COMMAND: usize = 1000;

fn unavailable(cause: &str) -> Status {
    let fix = "blockctl key status; if there is no key file yet, create it with blockctl key generate";
    refuse(ErrorCode::KEY_UNAVAILABLE, ["The wrapping key is unavailable", cause, fix])
}

/// Responds to a node's request for data keys. Every node may attach every volume, and so may have every key.
pub async fn unlock(members: &Members, ids: Vec<DataKeyId>) -> Result<MetaResponse, Status> {
    let refused = |reason| Ok(MetaResponse::Refused(MetaRefusal::KeyUnavailable { reason }));
    let look_up = move |state: &MetaState| {
        let stored = |id| state.wrapped_keys().get(&id).cloned().ok_or(id);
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
    let message = format!("The wrapping key {name} is not on all metad hosts");
    let hosts = Vec::from_iter(lacking.iter().map(|metad| &*metad.name)).join(", ");
    let cause = format!("on {}, {}", first.name, first.error);
    Err(refuse(
        ErrorCode::KEY_NOT_ON_ALL_METADS,
        [&message, &cause, &format!("copy the key file to {hosts}")],
    ))
}

/// Generates a data key for the volume that `request` creates, and adds its wrapped form to the request.
pub async fn attach_new_key(members: &Members, request: &mut AdminRequest) -> Result<(), Status> {
    if let AdminRequest::VolumeCreate { config, .. } | AdminRequest::VolumeClone { config, .. } = request {
        check_distributed(members).await?;
        let wrapped = members.keys.with(|file| file.wrap(&[key_wrapping::generate()])).await;
        config.key = wrapped.map_err(|cause| unavailable(&cause))?.pop();
    }
    Ok(())
}

impl ClusterRpc {
    async fn read_keys<T: Send + 'static>(&self, read: fn(&MetaState) -> T) -> Result<T, Status> {
        self.leadership.confirm().await?;
        self.driver.read(read).await.map_err(shutting_down)
    }

    /// Wraps `wrapped` again with the newest wrapping key, and commits the result with the operation `op`.
    async fn rewrap(&self, wrapped: &[WrappedKey], op: fn(Vec<WrappedKey>) -> KeyOp) -> Result<(), Status> {
        for batch in wrapped.chunks(KEYS_PER_COMMAND).map(<[_]>::to_vec) {
            let keys = self.members.keys.with(move |file| file.wrap(&file.unwrap(&batch)?)).await;
            self.execute(&[], AdminRequest::Keys(op(keys.map_err(|cause| unavailable(&cause))?))).await?;
        }
        Ok(())
    }

    pub(crate) async fn keys(&self) -> RpcResult<v1::Keys> {
        let keys = self.read_keys(MetaState::key_views).await?;
        Ok(Response::new(v1::Keys { keys, metads: check(&self.members, true).await }))
    }

    pub(crate) async fn rotate(&self, args: v1::RotateKeysRequest) -> RpcResult<v1::KeysRotated> {
        self.leadership.confirm().await?;
        check_distributed(&self.members).await?;
        let samples = samples(&self.members).await;
        let is_real = dry_run::current().is_none();
        let newest = self.members.keys.with(move |file| {
            file.unwrap(&samples)?;
            if is_real && !args.rewrap_only {
                file.rotate()?;
            }
            // Only a wrapped key reveals the version that a key service uses.
            Ok(file.wrap(&[key_wrapping::generate()])?.remove(0).wrapping_key)
        });
        let wrapping_key = newest.await.map_err(|cause| unavailable(&cause))?;
        dry_run::stop()?;
        let mut outdated =
            self.read_keys(|state| Vec::from_iter(state.wrapped_keys().values().cloned())).await?;
        // A key service at another address can have a different key of the same name, so its keys are always wrapped again.
        outdated.retain(|key| key.wrapping_key != wrapping_key || wrapping_key.starts_with("vault:"));
        self.rewrap(&outdated, KeyOp::Rewrap).await?;
        outdated.retain(|key| key.wrapping_key != wrapping_key);
        let rewrapped = outdated.len() as u64;
        let replaced =
            BTreeSet::from_iter(outdated.into_iter().map(|key| key.wrapping_key)).into_iter().collect();
        Ok(Response::new(v1::KeysRotated { wrapping_key, rewrapped, replaced }))
    }

    pub(crate) async fn export(&self) -> RpcResult<v1::KeyExport> {
        let export = self.read_keys(|state| {
            let stored = state.wrapped_keys();
            let text =
                key_wrapping::export::write(stored.iter().map(|(id, key)| (key.clone(), state.needing(*id))));
            v1::KeyExport { text, keys: stored.len() as u64 }
        });
        export.await.map(Response::new)
    }

    pub(crate) async fn import(&self, args: v1::KeyExport) -> RpcResult<v1::KeysImported> {
        let wrapped = key_wrapping::export::read(&args.text).map_err(|cause| {
            refuse(
                ErrorCode::INVALID_KEY_EXPORT,
                ["The keys cannot be imported", &cause.to_string(), "import another file"],
            )
        })?;
        let stored =
            self.read_keys(|state| BTreeSet::from_iter(state.wrapped_keys().keys().copied())).await?;
        check_distributed(&self.members).await?;
        self.rewrap(&wrapped, KeyOp::Import).await?;
        let added = wrapped.iter().filter(|key| !stored.contains(&key.id)).count() as u64;
        Ok(Response::new(v1::KeysImported { keys: wrapped.len() as u64, added }))
    }

    pub(crate) async fn erase(&self, args: v1::EraseKeyRequest) -> RpcResult<v1::Done> {
        let key = args.id.parse().map_err(Status::invalid_argument)?;
        self.perform(&args.request_id, AdminRequest::Keys(KeyOp::Erase(key))).await
    }
}
