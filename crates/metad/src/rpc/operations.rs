//! Serves the calls that consist of many other calls, with the crates [`diagnosis`] and [`declarative`],
//! which `blockctl` uses too.
//!
//! An operation is a client of this metad. Each of its calls passes the gate as a call of the operation's caller, so it
//! has that caller's rights and appears under that name in the audit log.

use super::routes::{self, Routes};
use super::{dry_run, internal};
use crate::access::gate;
use crate::access::upstream::redirect_in;
use crate::rpc::execute::ClusterRpc;
use client::control::Control;
use declarative::apply;
use errors::{ErrorCode, Failure};
use grpc::error::refusal;
use grpc::v1;
use schema::rpc;
use tokio::sync::{Semaphore, oneshot};
use tonic::Status;

/// Files are applied one at a time. A request that is repeated after a timeout thus finds the first one finished.
static WRITERS: Semaphore = Semaphore::const_new(1);
/// Limits the threads and the memory of the operations that change nothing.
static READERS: Semaphore = Semaphore::const_new(3);
/// The stack of a main thread, on which `blockctl` runs the same code.
const STACK_BYTES: usize = 8 << 20;

pub(super) fn register(routes: &mut Routes) {
    routes.unary(rpc::Diagnose, diagnose);
    routes.unary(rpc::ApplyConfig, apply_config);
    routes.unary(rpc::ExportConfig, export_config);
}

async fn diagnose(metad: ClusterRpc, request: v1::DiagnoseRequest) -> Result<v1::Diagnosis, Status> {
    // Only this survey uses metad's certificate. It reads the metads' descriptions of themselves, as any viewer may.
    let tls = metad.members.transport.tls.clone();
    let survey = diagnosis::Survey::new(vec![metad.members.address.clone()], Some(tls), false);
    operate(&metad, &READERS, |control| async move {
        let mut evidence = diagnosis::Evidence::new(request.volume);
        diagnosis::gather(&control, survey, &mut evidence).await?;
        Ok(diagnosis::diagnose(&evidence))
    })
    .await
}

async fn apply_config(
    metad: ClusterRpc,
    mut request: v1::ApplyConfigRequest,
) -> Result<v1::ConfigChanges, Status> {
    if request.file.len() > apply::FILE_MAX {
        let failure = Failure::new(ErrorCode::INVALID_APPLY_FILE, "the file is larger than 1 MiB");
        return Err(refusal(failure.fix("split the file, or use blockctl apply --file FILE")));
    }
    request.dry_run |= dry_run::current().is_some();
    let limit = if request.dry_run { &READERS } else { &WRITERS };
    operate(&metad, limit, |control| async move { apply::serve(&control, request).await }).await
}

async fn export_config(metad: ClusterRpc, _: v1::ExportConfigRequest) -> Result<v1::ExportedConfig, Status> {
    operate(&metad, &READERS, |control| async move { apply::export(&control).await }).await
}

/// Runs `operation` on its own thread at normal priority, where parsing a large file cannot delay Raft.
///
/// The thread continues if the client disconnects, so that a lost connection does not leave a file half applied.
async fn operate<T: Send + 'static, F: Future<Output = declarative::Result<T>>>(
    metad: &ClusterRpc,
    limit: &'static Semaphore,
    operation: impl FnOnce(Control) -> F + Send + 'static,
) -> Result<T, Status> {
    // A project's calls may have to wait for its allowance, so it must not hold a permit that others need.
    let permit: Box<dyn Send> = match gate::allowance() {
        Some(allowance) => Box::new(allowance.operations.clone().acquire_owned().await.map_err(internal)?),
        None => Box::new(limit.acquire().await.map_err(internal)?),
    };
    metad.leadership.confirm().await?;
    let routes = routes::router(metad.clone());
    let routes = routes.layer(tower::util::MapResponseLayer::new(refuse_redirect));
    let control =
        Control::over(grpc::loopback::channel(gate::for_current_caller(metad.driver.clone(), routes)));
    let (sender, result) = oneshot::channel();
    let run = move || {
        os::priority::lower();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(internal);
        let _ =
            sender.send(runtime.and_then(|runtime| runtime.block_on(operation(control)).map_err(refusal)));
        drop(permit);
    };
    std::thread::Builder::new()
        .name("operation".into())
        .stack_size(STACK_BYTES)
        .spawn(run)
        .map_err(internal)?;
    result.await.map_err(internal)?
}

/// Ends an operation when the leader changes. It cannot follow, because it does not have its caller's credential.
fn refuse_redirect(response: axum::response::Response) -> axum::response::Response {
    if redirect_in(&response).is_none() {
        return response;
    }
    let failure = Failure::new(ErrorCode::NO_LEADER, "the leader has changed during the request");
    refusal(failure.fix("repeat the request")).into_http()
}
