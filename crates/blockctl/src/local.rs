//! Connections to a node's admin socket, for the commands that talk to blockd instead of metad.

use crate::context::Context;
use crate::error::{ErrorCode, Failure, Result};
use grpc::v1;
use grpc::v1::blockd_admin_client::BlockdAdminClient;
use std::error::Error;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

/// The path of the admin socket in blockd's default configuration.
pub const DEFAULT_SOCKET: &str = kernel_devices::DEFAULT_SOCKET;

/// The options that select the blockd on this host, for commands that act on that host only.
#[derive(clap::Args, Debug)]
pub struct LocalNode {
    /// Host of a development cluster, such as n3 [default: n1]
    #[arg(long = "host", value_name = "HOST")]
    node: Option<String>,
    /// Path of blockd's admin socket.
    #[arg(long, value_name = "PATH", default_value = DEFAULT_SOCKET)]
    socket: PathBuf,
}

impl LocalNode {
    /// Returns the path of the node's admin socket.
    pub fn admin_socket(&self, context: &Context) -> Result<PathBuf> {
        if self.node.is_some() && context.dir.is_none() {
            return Err(Failure::usage(
                "--host selects a host of a development cluster, and needs --dir",
                "run the command on that host, without --host",
            ));
        }
        let first = (self.socket.as_os_str() == DEFAULT_SOCKET).then_some("n1");
        socket_of(context, self.node.as_deref().or(first), &self.socket)
    }

    /// Asks the node for its status.
    pub async fn status(&self, context: &Context) -> Result<v1::BlockdStatus> {
        status(&self.admin_socket(context)?).await
    }

    /// Connects to the node's admin socket.
    pub async fn connect(&self, context: &Context) -> Result<Channel> {
        connect_socket(&self.admin_socket(context)?).await
    }
}

/// Marks a request to blockd as a dry run if the command is one.
pub fn request<R>(context: &Context, message: R) -> tonic::Request<R> {
    grpc::dry_run::request(message, context.dry_run.then_some(0))
}

/// Returns the response to a [`request`], or `None` if it was a dry run that has passed.
pub fn outcome<T>(response: client::control::RpcResult<T>) -> Result<Option<T>> {
    Ok(grpc::dry_run::outcome(response).map_err(failure)?.into_inner())
}

/// Returns the socket of `node` (such as `n3`) of a development cluster. In any other case, returns `socket`.
pub fn socket_of(context: &Context, node: Option<&str>, socket: &Path) -> Result<PathBuf> {
    Ok(match (context.dev_cluster()?, node) {
        (Some(cluster), Some(node)) => {
            let Some(daemon) = cluster.daemons()?.into_iter().find(|daemon| daemon.to_string() == node)
            else {
                let message = format!("the development cluster has no host \"{node}\"");
                return Err(Failure::new(ErrorCode::NOT_FOUND, message).fix("blockctl dev status"));
            };
            cluster.admin_socket(daemon.number)
        }
        _ => socket.to_owned(),
    })
}

/// Connects to the blockd whose admin socket is at `socket`.
pub async fn connect_socket(socket: &Path) -> Result<Channel> {
    let failed = |error| connect_error(socket, &error);
    let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display())).map_err(failed)?;
    client::control::with_keepalive(endpoint).connect().await.map_err(failed)
}

/// Asks the blockd whose admin socket is at `socket` for its status.
pub async fn status(socket: &Path) -> Result<v1::BlockdStatus> {
    let mut blockd = BlockdAdminClient::new(connect_socket(socket).await?);
    Ok(blockd.status(v1::BlockdStatusRequest {}).await.map_err(failure)?.into_inner())
}

fn connect_error(socket: &Path, error: &(dyn Error + 'static)) -> Failure {
    let chain = || std::iter::successors(Some(error), |&error| error.source());
    // The outermost error is only "transport error", and some layers repeat the message of the layer below.
    let mut cause = error.to_string();
    for source in chain().map(ToString::to_string) {
        if !cause.ends_with(&source) {
            cause = format!("{cause}: {source}");
        }
    }
    let mut io_errors = chain().filter_map(|error| error.downcast_ref::<std::io::Error>());
    if io_errors.any(|error| error.kind() == ErrorKind::PermissionDenied) {
        return Failure::new(
            ErrorCode::PERMISSION_DENIED,
            format!("permission denied for {}", socket.display()),
        )
        .cause(cause)
        .fix("run the command as the user that runs blockd, or as root");
    }
    Failure::new(ErrorCode::BLOCKD_UNREACHABLE, format!("cannot reach blockd at {}", socket.display()))
        .cause(cause)
        .fix("start blockd (on a new host: blockctl cluster init or join), or give its admin socket with --socket")
}

/// Converts the failure of a request to blockd.
pub fn failure(status: Status) -> Failure {
    if let Some(detail) = grpc::error::detail(&status) {
        return detail.into();
    }
    // These codes come from the transport: the connection broke, or a keepalive timed out.
    if matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Cancelled) {
        return Failure::new(ErrorCode::BLOCKD_UNREACHABLE, "lost the connection to blockd")
            .cause(status.message())
            .fix("check that blockd is running (systemctl status blockd), then run the command again");
    }
    // In a plain message from blockd, the first sentence is the problem and the rest is the remedy.
    let (message, fix) = status.message().split_once(". ").unwrap_or((status.message(), ""));
    let fix = fix.strip_prefix("Remedy: ").unwrap_or(fix);
    Failure::new(ErrorCode::BLOCKD_REFUSED, message)
        .cause(format!("blockd returned the gRPC status {:?}", status.code()))
        .fix(if fix.is_empty() { "check blockd's log" } else { fix })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("transport error")]
    struct TransportError(#[source] std::io::Error);

    #[test]
    fn denied_access_is_distinguished_from_a_missing_socket() {
        let for_errno = |errno| {
            connect_error(
                Path::new(DEFAULT_SOCKET),
                &TransportError(std::io::Error::from_raw_os_error(errno)),
            )
        };
        let denied = for_errno(13);
        assert_eq!((denied.code, denied.exit), (ErrorCode::PERMISSION_DENIED, errors::exit::PERMISSION));
        assert!(denied.cause.starts_with("transport error: Permission denied"), "{denied}");
        let missing = for_errno(2);
        assert_eq!((missing.code, missing.exit), (ErrorCode::BLOCKD_UNREACHABLE, errors::exit::UNREACHABLE));
        assert!(missing.cause.contains("No such file"), "{missing}");
    }
}
