//! Registers the calls in `backups.proto` and `backup_daemons.proto`.
//!
//! The handlers see the earlier changes of their dry run, because a tier may name a repository that the run adds.

use super::{Leader, coverage, daemons, jobs, kit, repositories, results, review};
use crate::registry::Registry;
use schema::rpc;

/// Registers a `fn(&BackupContext, Request) -> Result<Response>`.
macro_rules! register_read {
    ($registry:ident, $method:path, $read:path) => {{
        use $crate::features::protection::backups::context::BackupContext;
        let handler = $registry.read($method, |view, call, request| {
            $read(&BackupContext::new(view.core, view.state, Some(call)), request)
        });
        handler.sees_dry_run();
    }};
}

/// Registers a `fn(&BackupContext, Request) -> Result<Transaction>`.
macro_rules! register_transaction {
    ($registry:ident, $method:path, $decide:path) => {{
        use $crate::features::protection::backups::context::BackupContext;
        use $crate::features::protection::backups::transaction;
        let handler = $registry.change(
            $method,
            |_, cx, call, request| {
                let cx = &BackupContext::new(cx.core, cx.state, Some(call));
                $decide(cx, request)?.into_reply()
            },
            transaction::accepted,
        );
        handler.sees_dry_run();
    }};
}

pub(crate) use {register_read, register_transaction};

pub(super) fn register(registry: &mut Registry<Leader>) {
    register_read!(registry, rpc::ListRepositories, repositories::list_repositories);
    register_read!(registry, rpc::ShowRepositoryAccess, repositories::show_repository_access);
    register_transaction!(registry, rpc::AddRepository, repositories::add_repository);
    register_transaction!(registry, rpc::SetRepository, repositories::set_repository);
    register_transaction!(registry, rpc::RemoveRepository, repositories::remove_repository);
    register_transaction!(registry, rpc::ScanRepository, repositories::scan_repository);

    register_read!(registry, rpc::CompareKit, kit::compare_kit);
    register_transaction!(registry, rpc::ConfirmKit, kit::confirm_kit);

    register_read!(registry, rpc::ListBackups, results::list_backups);
    register_read!(registry, rpc::ListLatestBackups, results::list_latest_backups);
    register_read!(registry, rpc::ShowCoverage, coverage::show_coverage);
    register_read!(registry, rpc::ListDrills, results::list_drills);
    register_read!(registry, rpc::ListBackupDaemons, results::list_backup_daemons);

    register_read!(registry, rpc::ShowReview, review::show_review);
    register_transaction!(registry, rpc::ResumeCluster, review::resume_cluster);

    register_transaction!(registry, rpc::StartBackup, jobs::start_backup);
    register_transaction!(registry, rpc::StartRestore, jobs::start_restore);
    register_transaction!(registry, rpc::StartDrill, jobs::start_drill);
    register_transaction!(registry, rpc::VerifyBackups, jobs::verify_backups);
    register_transaction!(registry, rpc::PruneBackups, jobs::prune_backups);
    register_transaction!(registry, rpc::DeleteBackups, jobs::delete_backups);

    register_transaction!(registry, rpc::SubmitWork, daemons::submit_work);
    registry.change(rpc::CommitBackupRows, daemons::commit_rows, daemons::committed);
}
