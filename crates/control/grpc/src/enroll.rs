//! The daemon's side of `EnrollmentService`, which blockd and metad share.

use crate::pki::{Certificate, Credential, Key, Token};
use crate::tls::{Security, channel};
use crate::v1::enrollment_service_client::EnrollmentServiceClient;
use crate::v1::{Certificates, EnrollRequest, MetadMember};
use crate::{dry_run, error};
use errors::{ErrorCode, Failure};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tonic::{Code, Status};

/// The interval between a daemon's `Renew` calls.
pub const RENEW_INTERVAL: Duration = Duration::from_secs(2);
/// The file in a daemon's state directory that holds its key and certificates.
pub const CREDENTIAL_FILE: &str = "credential.pem";
/// The file that holds the key until it has a certificate. A retry must present the same key.
pub const KEY_FILE: &str = "key.pem";

/// How long [`enroll`] looks for a leader, and how long one attempt may take.
const TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the public parts of `credential`.
#[must_use]
pub fn certificates_of(credential: &Credential) -> Certificates {
    let authorities = credential.authorities().iter().map(|c| c.der().to_vec()).collect();
    Certificates { certificate: credential.certificate().der().to_vec(), authorities, ..Default::default() }
}

/// Combines the certificates with their key.
///
/// # Errors
/// Fails if a certificate is invalid or is for another key.
pub fn credential(certificates: &Certificates, key: Key) -> Result<Credential, crate::pki::Error> {
    let authorities = certificates.authorities.iter().map(|der| Certificate::from_der(der));
    Credential::new(
        key,
        Certificate::from_der(&certificates.certificate)?,
        authorities.collect::<Result<_, _>>()?,
    )
}

/// Exchanges `token` for a credential with `key`, and also returns the members of the Raft group. The secret
/// and the public key in `request` are filled in. `run` marks a dry run.
///
/// # Errors
/// Returns the leader's refusal, or [`ErrorCode::JOIN_UNREACHABLE`] if no leader has responded after about five seconds.
pub async fn enroll(
    token: &Token,
    key: &Key,
    request: EnrollRequest,
    run: Option<u128>,
) -> Result<(Credential, Vec<MetadMember>), Status> {
    let request = EnrollRequest { secret: token.secret.0.to_vec(), public_key: key.public_key(), ..request };
    let start = Instant::now();
    let mut failures = BTreeMap::new();
    let mut leader = None;
    let mut listed = token.metads.iter().cycle();
    while start.elapsed() < TIMEOUT
        && let Some(address) = leader.take().or_else(|| listed.next().cloned())
    {
        let channel = channel(&address, Security::Joining(token.authority), TIMEOUT);
        let mut client = EnrollmentServiceClient::new(channel.map_err(|e| Status::from_error(e.into()))?);
        let call = tokio::time::timeout(TIMEOUT, client.enroll(dry_run::request(request.clone(), run)));
        let status = match call.await.unwrap_or_else(|_| Err(Status::unavailable("no response"))) {
            Ok(response) => {
                let response = response.into_inner();
                let credential = credential(&response.certificates.unwrap_or_default(), key.clone());
                return Ok((credential.map_err(|e| Status::internal(e.to_string()))?, response.members));
            }
            Err(status) => status,
        };
        match error::detail(&status) {
            Some(detail) if detail.error_code() == ErrorCode::NOT_LEADER => {
                leader = detail.leader.filter(|leader| !leader.is_empty());
            }
            // An unknown outcome is resolved by the retry.
            Some(_) if status.code() != Code::Unknown => return Err(status),
            None if matches!(status.code(), Code::Aborted | Code::InvalidArgument) => return Err(status),
            _ => {}
        }
        failures.insert(address, error::root_cause(&status));
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    let failures: Vec<_> = failures.iter().map(|(address, cause)| format!("{address}: {cause}")).collect();
    let failure =
        Failure::new(ErrorCode::JOIN_UNREACHABLE, "cannot reach the cluster that the join token names")
            .cause(failures.join("; "))
            .fix("check that its metadata servers are running, and that no firewall blocks their port");
    Err(error::status(Code::Unavailable, &failure.into()))
}
