//! The node's certificate: enrollment with a join token, and renewal.
//!
//! A token is passed in a file, which blockd deletes once it is used. An enrolled node accepts one too, and
//! then enrolls again with its existing key. That replaces a certificate which metad no longer accepts.

use super::member::Member;
use super::metad_client::CallError;
use crate::config::Config;
use crate::state_dir::StateDir;
use anyhow::{Context, bail};
use errors::ErrorCode;
use grpc::enroll::{CREDENTIAL_FILE, KEY_FILE, RENEW_INTERVAL};
use grpc::pki::{Credential, Key, Tls, Token};
use grpc::v1::{EnrollRequest, RegisterRequest, RenewRequest};
use os::OptionalPort;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

/// The file in the state directory that holds a join token.
pub const TOKEN_FILE: &str = "join-token";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between warnings while the node waits to be enrolled.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The names for the certificate that cannot change while blockd runs. Only NBD and HTTPS clients check them.
#[derive(Clone)]
pub struct Hosts(Vec<String>);

impl Hosts {
    /// Collects the names from the configuration and from the node's registration.
    #[must_use]
    pub fn new(config: &Config, registration: &RegisterRequest) -> Hosts {
        let metrics =
            if let OptionalPort::At(address) = &config.metrics_address { Some(address) } else { None };
        let addresses = config.nbd_tcp.iter().chain(metrics).map(ToString::to_string);
        let addresses = addresses.chain([registration.data_address.clone()]);
        let hosts = addresses.filter_map(|a| Some(a.rsplit_once(':')?.0.trim_matches(['[', ']']).to_owned()));
        let hosts = hosts.filter(|host| host != "0.0.0.0" && host != "::");
        Hosts(hosts.chain([registration.name.clone()]).chain(config.certificate_names.clone()).collect())
    }

    /// Returns these names and the current host name.
    fn current(&self) -> Vec<String> {
        let host_name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        std::iter::once(host_name.trim().to_owned()).chain(self.0.clone()).collect()
    }
}

/// The outcome of looking for a token and using it.
enum Attempt {
    /// The credential has been stored, and so have the addresses of the metads.
    Enrolled(Box<Credential>, Vec<String>),
    NoToken,
    /// The token may work later. The text says why it has not.
    Retry(String),
    Refused(String),
}

async fn attempt(
    state: &StateDir,
    key: &Key,
    node: &RegisterRequest,
    hosts: &Hosts,
) -> anyhow::Result<Attempt> {
    let Some(text) = state.dir.read(TOKEN_FILE)? else { return Ok(Attempt::NoToken) };
    let token: Token = match text.parse() {
        Ok(token) => token,
        // The file may still be being written.
        Err(error) => return Ok(Attempt::Retry(format!("{TOKEN_FILE} in state_dir: {error}"))),
    };
    let RegisterRequest { node, cluster, name, zone, data_address: address, process, .. } = node.clone();
    let id = node.into();
    let hosts = hosts.current();
    let request = EnrollRequest { id, cluster, name, zone, address, process, hosts, ..Default::default() };
    let (credential, voters) = match grpc::enroll::enroll(&token, key, request, None).await {
        Ok(enrolled) => enrolled,
        Err(status) => {
            return Ok(match grpc::error::detail(&status) {
                Some(d) if d.error_code() == ErrorCode::JOIN_UNREACHABLE => {
                    Attempt::Retry(format!("{}: {}", d.message, d.cause))
                }
                Some(d) => Attempt::Refused(format!("{}\ncause: {}\nfix: {}", d.message, d.cause, d.fix)),
                None => Attempt::Refused(status.message().into()),
            });
        }
    };
    let metads: Vec<String> = voters.into_iter().map(|voter| voter.address).collect();
    state.set_metads(metads.clone())?;
    credential.save(&state.dir.path().join(CREDENTIAL_FILE))?;
    // A token that remains is harmless, because using it again changes nothing.
    let _ = [TOKEN_FILE, KEY_FILE].map(|file| std::fs::remove_file(state.dir.path().join(file)));
    tracing::info!(identity = %credential.identity(), "enrolled");
    Ok(Attempt::Enrolled(Box::new(credential), metads))
}

/// Enrolls a node that has no credential. Waits for a token and for the cluster for as long as it takes.
///
/// # Errors
/// Fails if metad refuses the token or the node, or if the state directory cannot be written.
pub async fn enroll(state: &StateDir, node: &RegisterRequest, hosts: &Hosts) -> anyhow::Result<Credential> {
    let key = Key::load_or_create(&state.dir.path().join(KEY_FILE))?;
    let mut logged: Option<Instant> = None;
    loop {
        let reason = match attempt(state, &key, node, hosts).await? {
            Attempt::Enrolled(credential, _) => return Ok(*credential),
            Attempt::Refused(reason) => bail!("cannot join the cluster: {reason}"),
            Attempt::Retry(reason) => reason,
            Attempt::NoToken => {
                format!("state_dir has no file {TOKEN_FILE}; run `blockctl cluster join TOKEN`")
            }
        };
        if logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            logged = Some(Instant::now());
            tracing::warn!(reason, "waiting to join the cluster");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Keeps the certificate current. Established connections are never affected. Never returns.
pub async fn keep_renewed(member: Arc<Member>, hosts: Hosts) {
    let mut logged = String::new();
    loop {
        let problem =
            renew(&member, &hosts).await.err().map(|error| format!("{error:#}")).unwrap_or_default();
        if problem != logged && !problem.is_empty() {
            tracing::error!(problem, "cannot renew this host's certificate");
        }
        logged = problem;
        tokio::time::sleep(os::until_tick(RENEW_INTERVAL)).await;
    }
}

async fn renew(member: &Member, hosts: &Hosts) -> anyhow::Result<()> {
    let tls: &Tls = member.metad.tls();
    let old = tls.credential();
    match attempt(&member.state, old.key(), &member.registration, hosts).await? {
        Attempt::Enrolled(credential, metads) => {
            tls.replace(*credential)?;
            member.metad.set_members(metads);
            return Ok(());
        }
        Attempt::Refused(reason) => {
            std::fs::remove_file(member.state.dir.path().join(TOKEN_FILE))?;
            bail!("{reason}");
        }
        Attempt::Retry(reason) => tracing::warn!(reason, "cannot use the join token yet"),
        Attempt::NoToken => {}
    }
    let current = Some(grpc::enroll::certificates_of(&old));
    let hosts = hosts.current().into_iter().chain([member.name()]).collect();
    let request = RenewRequest { current, hosts, ..RenewRequest::default() };
    let certificates = match member.metad.renew(&request).await {
        Ok(response) => response.certificates,
        Err(CallError::Unavailable) if old.certificate().expires() < SystemTime::now() => {
            bail!("it has expired. Check the clock, or run: blockctl cluster join TOKEN")
        }
        Err(CallError::Unavailable) => None,
        Err(refused) => return Err(refused.into()),
    };
    if let Some(certificates) = certificates {
        let new = grpc::enroll::credential(&certificates, old.key().clone())
            .context("the cluster sent an invalid certificate")?;
        let tls = tls.clone();
        let path = member.state.dir.path().join(CREDENTIAL_FILE);
        tokio::task::spawn_blocking(move || new.save(&path).and_then(|()| tls.replace(new))).await??;
        tracing::info!("installed new certificates");
    }
    Ok(())
}
