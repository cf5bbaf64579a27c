//! Checks the encodings of commands and rows against those that were recorded for each feature level.

use fixtures::{Format, samples};
use meta::{AdminRefusal, AdminResponse, Command, Response, event, model};
use proto::compat::{self, SUPPORTED};
use proto::{BranchId, ClusterId, Generation, JobId, NodeId, VolumeId};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::Debug;

fn row<T: Serialize + DeserializeOwned>(name: &'static str) -> Format<T> {
    Format::postcard(name, SUPPORTED.max.0, |bytes| compat::decode(bytes).ok())
}

fn check_row<T: Debug + Serialize + DeserializeOwned>(name: &'static str) {
    row::<T>(name).check_complete(&samples(), |_| SUPPORTED.max.0);
}

#[test]
fn released_commands_are_unchanged() {
    let decode = |bytes: &[u8]| Command::decode(bytes).ok();
    let format = Format { name: "commands", level: SUPPORTED.max.0, encode: Command::encode, decode };
    format.check_complete(&samples(), |command| command.op.level().0);
}

#[test]
fn released_rows_are_unchanged() {
    check_row::<model::Header>("row-header");
    check_row::<meta::Settings>("row-settings");
    check_row::<model::Node>("row-node");
    check_row::<model::Drive>("row-drive");
    check_row::<model::Volume>("row-volume");
    check_row::<model::Trashed>("row-trash");
    check_row::<model::Policy>("row-policy");
    check_row::<model::PolicyBinding>("row-policy-binding");
    check_row::<model::Quota>("row-quota");
    check_row::<model::Branch>("row-branch");
    check_row::<model::Snapshot>("row-snapshot");
    check_row::<model::Job>("row-job");
    check_row::<meta::access::Access>("row-access");
    check_row::<event::EventRecord>("row-event");
    check_row::<meta::Recovery>("row-recovery");
    check_row::<proto::inventory::BranchInventory>("row-found");
    check_row::<meta::provisioning::Usage>("row-usage");
    check_row::<meta::access::web::Web>("row-web");
    check_row::<schema::audit::Head>("row-audit-head");
    check_row::<schema::audit::Record>("row-audit-record");
    check_row::<meta::pools::DriveRow>("row-drive-pool");
    check_row::<meta::pools::VolumeRow>("row-placement");
    check_row::<meta::catalog::Definitions>("row-definitions");
    check_row::<meta::catalog::Entry>("row-catalog-entry");
    check_row::<proto::keys::WrappedKey>("row-data-key");
    check_row::<meta::records::Record>("row-record");
    check_row::<meta::records::Hold>("row-hold");
    check_row::<meta::records::Activity>("row-activity");
    check_row::<proto::control::clients::ClientReport>("row-clients");
    check_row::<meta::state::damage::Damage>("row-damage");
}

/// The response cache stores the results of commands. The views that reads return are never stored, and may change.
#[test]
fn released_cached_responses_are_unchanged() {
    check_row::<AdminRefusal>("row-refusal");
    let responses = [
        AdminResponse::Done,
        AdminResponse::NodeAdded { node: NodeId(1), cluster: ClusterId(2) },
        AdminResponse::VolumeCreated { volume: VolumeId(3) },
        AdminResponse::ConditionMet(true),
        AdminResponse::SnapshotsStarted { keys: vec![(BranchId(4), Generation(5))] },
        AdminResponse::JobStarted { job: JobId(6) },
        AdminResponse::Trashed { until_ms: 7 },
    ];
    row("row-response").check(&responses.map(|response| Response::Admin(Ok(response))));
}
