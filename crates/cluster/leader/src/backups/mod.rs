//! Backups, standbys, tiers, lifecycle rules and the settings of the read cache.
//!
//! The leader validates and authorizes each call, and decides what is due and what is idle. These decisions are
//! functions of a `Context`: the replicated state, the cluster's clock and the caller. A change becomes a `Plan`, which
//! is one Raft command. The backup daemons only carry out the tasks that plans contain.
//!
//! A plan fails with a conflict if a record that it depends on has changed before it is applied. It also stores a
//! receipt with its response. So the I/O layer repeats a request until the response is [`AdminResponse::Encoded`] or
//! any other refusal.

mod cache;
mod context;
mod jobs;
mod lifecycle;
mod plan;
mod policies;
mod repositories;
mod results;
pub(crate) mod schedule;
mod standbys;
mod tiers;

use crate::requests::Decided;
use crate::scope::Scope;
use crate::service::{Service, Token};
use backup::Receipt;
pub use context::Inputs;
use context::{Context, Result};
use meta::command::Op;
use meta::{AdminResponse, MetaState};
use plan::Plan;
use prost::Message;
use proto::RequestId;
use schema::v1;

macro_rules! calls {
    (
        reads { $($read:ident($query:ident) => $answer:path,)+ }
        changes { $($change:ident($request:ident) => $plan:path,)+ }
    ) => {
        /// A call with its request.
        #[derive(Clone, PartialEq)]
        #[expect(missing_docs, reason = "`cluster.proto` documents the calls")]
        pub enum Call {
            $($read(v1::$query),)+
            $($change(v1::$request),)+
        }

        impl Call {
            /// Returns the request ID of a call that changes something. It may be empty.
            pub fn request_id(&self) -> Option<&[u8]> {
                match self {
                    $(Call::$change(request) => Some(&request.request_id),)+
                    _ => None,
                }
            }

            /// Returns the name of the call's object and its other arguments, without the secrets.
            pub(crate) fn describe(&self) -> (String, String) {
                match self {
                    $(Call::$change(request) => describe(schema::json::of(request)),)+
                    _ => Default::default(),
                }
            }

            fn decide<'a>(self, cx: &'a Context, commit: impl Fn(Plan<'a>) -> Result<Decided>) -> Result<Decided> {
                match self {
                    $(Call::$read(request) => Ok(answer(&$answer(cx, request)?)),)+
                    $(Call::$change(request) => commit($plan(cx, request)?),)+
                }
            }
        }
    };
}

calls! {
    reads {
        ListRepositories(ListRequest) => repositories::list_repositories,
        ShowRepositoryAccess(ShowRepositoryAccessRequest) => repositories::show_repository_access,
        ListBackups(ListBackupsRequest) => results::list_backups,
        ListLatestBackups(ListByVolumeRequest) => results::list_latest_backups,
        ListDrills(ListByVolumeRequest) => results::list_drills,
        ListBackupDaemons(ListRequest) => results::list_backup_daemons,
        ListBackupPolicies(ListRequest) => policies::list_backup_policies,
        ListStandbys(ListRequest) => standbys::list_standbys,
        ListTiers(ListRequest) => tiers::list_tiers,
        ListVolumeTiers(ListByVolumeRequest) => tiers::list_volume_tiers,
        ListLifecycleRules(ListRequest) => lifecycle::list_lifecycle_rules,
        PlanLifecycle(PlanLifecycleRequest) => lifecycle::plan_lifecycle,
        ShowCache(ListRequest) => cache::show_cache,
    }
    changes {
        AddRepository(AddRepositoryRequest) => repositories::add_repository,
        SetRepository(SetRepositoryRequest) => repositories::set_repository,
        RemoveRepository(NameRequest) => repositories::remove_repository,
        ScanRepository(NameRequest) => repositories::scan_repository,
        StartBackup(StartBackupRequest) => jobs::start_backup,
        StartRestore(StartRestoreRequest) => jobs::start_restore,
        StartDrill(StartDrillRequest) => jobs::start_drill,
        VerifyBackups(VerifyBackupsRequest) => jobs::verify_backups,
        PruneBackups(PruneBackupsRequest) => jobs::prune_backups,
        DeleteBackups(DeleteBackupsRequest) => jobs::delete_backups,
        SetBackupPolicy(SetBackupPolicyRequest) => policies::set_backup_policy,
        DeleteBackupPolicy(NameRequest) => policies::delete_backup_policy,
        RunBackupPolicy(NameRequest) => policies::run_backup_policy,
        AddStandbys(AddStandbysRequest) => standbys::add_standbys,
        SyncStandbys(StandbysRequest) => standbys::sync_standbys,
        PromoteStandbys(PromoteStandbysRequest) => standbys::promote_standbys,
        RemoveStandbys(StandbysRequest) => standbys::remove_standbys,
        SetTier(SetTierRequest) => tiers::set_tier,
        UnsetTier(UnsetTierRequest) => tiers::unset_tier,
        MoveToTier(MoveToTierRequest) => tiers::move_to_tier,
        RecallVolume(RecallVolumeRequest) => tiers::recall_volume,
        SetLifecycleRule(SetLifecycleRuleRequest) => lifecycle::set_lifecycle_rule,
        EnableLifecycleRule(EnableLifecycleRuleRequest) => lifecycle::enable_lifecycle_rule,
        DeleteLifecycleRule(NameRequest) => lifecycle::delete_lifecycle_rule,
        RunLifecycle(ActionRequest) => lifecycle::run_lifecycle,
        SetCache(SetCacheRequest) => cache::set_cache,
        ClearCache(ActionRequest) => cache::clear_cache,
        DiscardRecord(NameRequest) => jobs::discard_record,
        SubmitWork(SubmitWorkRequest) => jobs::submit_work,
        CancelJob(CancelJobRequest) => jobs::cancel_job,
    }
}

fn answer(message: &impl Message) -> Decided {
    Decided::Answer(AdminResponse::Encoded(message.encode_to_vec()))
}

fn describe(request: serde_json::Value) -> (String, String) {
    // A URL is left out because it may contain a password.
    const OMITTED: [&str; 8] =
        ["key", "credentials", "redis_password", "url", "s3_endpoint", "ca_pem", "put", "request_id"];
    let serde_json::Value::Object(mut fields) = request else { return Default::default() };
    fields.retain(|key, value| !OMITTED.contains(&key.as_str()) && !value.is_null() && *value != false);
    let object = ["name", "names", "volumes", "tier", "job", "repository"]
        .into_iter()
        .find_map(|key| fields.remove(key))
        .unwrap_or_default();
    let names = object.as_array().into_iter().flatten().chain([&object]).filter_map(|name| name.as_str());
    (
        Vec::from_iter(names).join(" "),
        Vec::from_iter(fields.iter().map(|(key, value)| format!("{key}={value}"))).join(" "),
    )
}

/// A call, together with what the I/O layer adds to it.
#[derive(Clone, PartialEq)]
pub struct Request {
    /// The call.
    pub call: Call,
    /// Names the receipt of a change. It is random if the client has sent no request ID.
    pub id: RequestId,
    /// The measurements and the random bytes.
    pub inputs: Inputs,
}

impl std::fmt::Debug for Request {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Request").field(&self.call.describe()).finish()
    }
}

impl Service {
    pub(crate) fn backup_request(
        &self,
        state: &MetaState,
        token: Token,
        request: Request,
    ) -> Result<Decided> {
        let (Request { call, id, inputs }, records) = (request, state.backups());
        let receipt = format!("{:032x}", id.0);
        if let Some(Receipt { message, tasks, .. }) =
            records.value(&receipt).filter(|_| call.request_id().is_some())
        {
            return Ok(answer(&v1::Accepted {
                message,
                jobs: tasks.into_iter().map(|task| records.job_id(task).0).collect(),
            }));
        }
        // The key lets an administrator restore backups without the cluster.
        if !matches!(call, Call::DiscardRecord(_) | Call::ShowRepositoryAccess(_)) {
            records.check_readable()?;
        }
        let cx = Context::new(self, state, self.callers.get(&token).and_then(Scope::of), inputs);
        call.decide(&cx, |plan| Ok(Decided::Command(Op::Records(plan.into_commit(Some(&receipt))?))))
    }
}
