//! Gives each [`ControlError`] its code, cause and remedy.

use crate::control::ControlError;
use crate::discovery::LOCAL_SOCKET;
use errors::{ErrorCode, Failure, exit};
use proto::text::list;

impl From<ControlError> for Failure {
    fn from(error: ControlError) -> Failure {
        match error {
            ControlError::Refused(detail) => Failure::from(*detail),
            ControlError::Unreachable { endpoints, cause } => Failure::new(
                ErrorCode::NO_LEADER,
                format!("cannot reach a cluster leader at {endpoints}"),
            )
            .cause(cause)
            .fix(
                "start the metadata servers, and check the addresses, the network and the client certificate; if the \
                         hosts have been replaced, name a current one once with --endpoint HOST:PORT",
            ),
            ControlError::NoQuorum { reachable, unreachable, outcome_unknown } => {
                let up = reachable.len();
                let all = reachable.len() + unreachable.len();
                let message = format!(
                    "the metadata servers have lost their quorum: {up} of {all} reachable, {} needed",
                    all / 2 + 1
                );
                let exit = if outcome_unknown { exit::UNKNOWN_OUTCOME } else { exit::UNREACHABLE };
                Failure::new(ErrorCode::NO_QUORUM, message)
                    .with_exit(exit)
                    .cause(format!("reachable: {}", list(&reachable)))
                    .cause(format!("unreachable: {}", list(&unreachable)))
                    .cause(if outcome_unknown { "a requested change may still take effect" } else { "" })
                    .fix("start the other metadata servers; if they are lost, see docs/guides/metadata-recovery.md")
            }
            ControlError::NoCluster { .. } => Failure::new(ErrorCode::NO_CLUSTER, error.to_string())
                .cause("the metadata servers are new, or their state directories were lost")
                .fix("blockctl cluster init; for an existing cluster, see docs/guides/metadata-recovery.md"),
            ControlError::OutcomeUnknown { cause } => {
                Failure::new(ErrorCode::TIMEOUT, "the request timed out and its outcome is unknown")
                    .cause(cause)
                    .fix("check whether the change took effect, and run the command again if it did not")
            }
            ControlError::NoCredential(_) => Failure::new(ErrorCode::CERTIFICATE_REQUIRED, error.to_string())
                .cause("no configuration file was found")
                .fix(
                    "on a host of the cluster, run `blockctl user create NAME --output DIR`, and pass \
                      its blockctl.toml to --config",
                ),
            ControlError::NotConfigured { denied: true } => {
                Failure::new(ErrorCode::PERMISSION_DENIED, format!("permission denied for {LOCAL_SOCKET}"))
                    .fix("run the command as root, or use --config with the files of `blockctl user create`")
            }
            ControlError::NotConfigured { denied: false } => {
                Failure::new(ErrorCode::NOT_CONFIGURED, error.to_string())
                    .cause("no metadata server is running on this host, and no configuration file was found")
                    .fix("start metad, run `blockctl cluster init` or `cluster join`, or use --config")
            }
            ControlError::InvalidFile { .. } => {
                Failure::new(ErrorCode::INVALID_CLIENT_CONFIG, error.to_string())
                    .fix("check the path and the permissions, or write new files with `blockctl user create`")
            }
            ControlError::InvalidEndpoint(_) => {
                Failure::usage(error.to_string(), "use an address such as --endpoint 127.0.0.1:7400")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_errors_have_distinct_exit_codes() {
        let refused = grpc::v1::ErrorDetail { code: 1007, exit_code: 3, ..Default::default() };
        for (error, expected) in [
            (ControlError::Refused(Box::new(refused)), exit::NOT_FOUND),
            (ControlError::Unreachable { endpoints: String::new(), cause: String::new() }, exit::UNREACHABLE),
            (ControlError::OutcomeUnknown { cause: String::new() }, exit::UNKNOWN_OUTCOME),
            (ControlError::InvalidEndpoint("x".into()), exit::USAGE),
        ] {
            assert_eq!(Failure::from(error).exit, expected);
        }
    }
}
