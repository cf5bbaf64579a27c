//! The calls about backups, standbys, tiers and the read cache.

use proto::{RequestId, VolumeId};
use schema::v1;
use std::collections::BTreeMap;

pub(crate) fn describe(request: serde_json::Value) -> (String, String) {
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

/// The values that only the I/O layer can supply.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Inputs {
    /// The bytes that one copy of each volume occupies. Only the calls about tiers need them.
    pub used: BTreeMap<VolumeId, u64>,
    /// Bytes from a cryptographic random number generator.
    pub random: [u8; 32],
}

/// Passes the table of the calls to the macro `$consumer`. Each handler has the name of its gRPC method. metad
/// implements those methods from this table, except for the `wrapped` ones, to which it adds a step.
#[macro_export]
macro_rules! backup_calls {
    ($consumer:ident) => {
        $consumer! {
            reads {
                ListRepositories(ListRequest) -> Repositories => repositories::list_repositories,
                ShowRepositoryAccess(ShowRepositoryAccessRequest) -> RepositoryAccess => repositories::show_repository_access,
                ShowMetadataKey(ListRequest) -> MetadataKey => repositories::show_metadata_key,
                ListBackups(ListBackupsRequest) -> Backups => results::list_backups,
                ListLatestBackups(ListByVolumeRequest) -> LatestBackups => results::list_latest_backups,
                ShowCoverage(ListRequest) -> Coverage => coverage::show_coverage,
                ListDrills(ListByVolumeRequest) -> Drills => results::list_drills,
                ListBackupDaemons(ListRequest) -> BackupDaemons => results::list_backup_daemons,
                ListBackupPolicies(ListRequest) -> BackupPolicies => policies::list_backup_policies,
                ListStandbys(ListRequest) -> Standbys => standbys::list_standbys,
                ListTiers(ListRequest) -> Tiers => tiers::list_tiers,
                ListVolumeTiers(ListByVolumeRequest) -> VolumeTiers => tiers::list_volume_tiers,
                ListLifecycleRules(ListRequest) -> LifecycleRules => lifecycle::list_lifecycle_rules,
                PlanLifecycle(PlanLifecycleRequest) -> LifecyclePlan => lifecycle::plan_lifecycle,
                ShowReview(ListRequest) -> Review => review::show_review,
                ShowCache(ListRequest) -> CacheConfig => cache::show_cache,
            }
            changes {
                AddRepository(AddRepositoryRequest) => repositories::add_repository,
                SetRepository(SetRepositoryRequest) => repositories::set_repository,
                RemoveRepository(NameRequest) => repositories::remove_repository,
                ScanRepository(NameRequest) => repositories::scan_repository,
                ConfirmMetadataKey(ActionRequest) => repositories::confirm_metadata_key,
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
                MoveToTier(MoveToTierRequest) => tiers::move_to_tier [wrapped],
                RecallVolume(RecallVolumeRequest) => tiers::recall_volume,
                SetLifecycleRule(SetLifecycleRuleRequest) => lifecycle::set_lifecycle_rule,
                EnableLifecycleRule(EnableLifecycleRuleRequest) => lifecycle::enable_lifecycle_rule,
                DeleteLifecycleRule(NameRequest) => lifecycle::delete_lifecycle_rule,
                RunLifecycle(ActionRequest) => lifecycle::run_lifecycle,
                DeleteByRule(DeleteByRuleRequest) => lifecycle::delete_by_rule,
                ResumeCluster(ResumeClusterRequest) => review::resume_cluster,
                ReleaseFromBackups(NameRequest) => policies::release_from_backups,
                SetCache(SetCacheRequest) => cache::set_cache,
                ClearCache(ActionRequest) => cache::clear_cache,
                DiscardRecord(NameRequest) => jobs::discard_record,
                SubmitWork(SubmitWorkRequest) => jobs::submit_work,
                CancelJob(CancelJobRequest) => jobs::cancel_job [wrapped],
            }
        }
    };
}

macro_rules! define_call {
    (
        reads { $($read:ident($query:ident) -> $response:ident => $reader:ident::$answer:ident,)+ }
        changes { $($change:ident($request:ident) => $planner:ident::$plan:ident $([$wrapped:ident])?,)+ }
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
        }
    };
}
backup_calls!(define_call);

impl Call {
    /// Returns whether the call is a recall that gives up a cold volume's data or some of its snapshots.
    pub(crate) fn gives_up_cold_data(&self) -> bool {
        matches!(self, Call::RecallVolume(recall) if recall.abandon || recall.skip_damaged)
    }
}
