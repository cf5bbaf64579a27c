//! Checks the encodings of commands and rows against those that were recorded for each feature level.

use crate::core::branches::rows;
use crate::core::commands::event;
use crate::core::jobs::rows::Job;
use crate::core::membership::rows::{Drive, Node};
use crate::core::placement::pools::{DriveRow, VolumeRow};
use crate::core::recovery::damage::commands::Damage;
use crate::core::tables::rows::Header;
use crate::features::access::Access;
use crate::features::access::web::Web;
use crate::features::backups::records::{Activity, Hold, Record};
use crate::features::projects::{Definitions, Entry};
use crate::features::publications::Usage;
use crate::features::snapshots::rows::{Policy, PolicyBinding, Quota};
use crate::{AdminRefusal, AdminResponse, Command, Response};
use fixtures::{Format, samples};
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
    check_row::<Header>("row-header");
    check_row::<crate::Settings>("row-settings");
    check_row::<Node>("row-node");
    check_row::<Drive>("row-drive");
    check_row::<rows::Volume>("row-volume");
    check_row::<rows::Trashed>("row-trash");
    check_row::<Policy>("row-policy");
    check_row::<PolicyBinding>("row-policy-binding");
    check_row::<Quota>("row-quota");
    check_row::<rows::Branch>("row-branch");
    check_row::<rows::Snapshot>("row-snapshot");
    check_row::<Job>("row-job");
    check_row::<Access>("row-access");
    check_row::<event::EventRecord>("row-event");
    check_row::<crate::Recovery>("row-recovery");
    check_row::<proto::inventory::BranchInventory>("row-found");
    check_row::<Usage>("row-usage");
    check_row::<Web>("row-web");
    check_row::<schema::audit::Head>("row-audit-head");
    check_row::<schema::audit::Record>("row-audit-record");
    check_row::<DriveRow>("row-drive-pool");
    check_row::<VolumeRow>("row-placement");
    check_row::<Definitions>("row-definitions");
    check_row::<Entry>("row-catalog-entry");
    check_row::<proto::keys::WrappedKey>("row-data-key");
    check_row::<Record>("row-record");
    check_row::<Hold>("row-hold");
    check_row::<Activity>("row-activity");
    check_row::<proto::control::clients::ClientReport>("row-clients");
    check_row::<Damage>("row-damage");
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
