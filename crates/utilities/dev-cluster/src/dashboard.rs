//! The address of a development cluster's dashboard, and the token that logs in to it.

use crate::error::{Result, io_error, read_optional};
use crate::layout::{Daemon, DevCluster};
use crate::lifecycle::probe_metad;
use crate::process::{Process, ProcessState};
use client::control::{Control, ControlError, Rpc, request_id};
use grpc::v1;
use std::io::Write;
use std::time::Duration;

/// The name of the token in `blockctl token list`.
const TOKEN_NAME: &str = "dev";
/// How long to wait for a leader.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The way into a development cluster's dashboard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Dashboard {
    /// The address of one metad's dashboard, preferably a running one's.
    pub url: Option<String>,
    /// The secret of the admin token that `dev up` has created, unless that has failed.
    pub token: Option<String>,
}

impl Dashboard {
    /// Looks up the address and the token. It needs no leader.
    ///
    /// # Errors
    ///
    /// Fails if a file of the cluster is unreadable.
    pub async fn find(cluster: &DevCluster) -> Result<Dashboard> {
        Ok(Dashboard { url: find_url(cluster).await?, token: stored_token(cluster)? })
    }

    /// Returns a link that opens the dashboard and logs in.
    #[must_use]
    pub fn login_link(&self) -> Option<String> {
        Some(format!("{}/#token={}", self.url.as_ref()?, self.token.as_ref()?))
    }
}

async fn find_url(cluster: &DevCluster) -> Result<Option<String>> {
    let mut remembered = None;
    for metad in Daemon::metads() {
        if Process::find(cluster, metad)?.is_some_and(|process| process.state() == ProcessState::Running)
            && let Some((_, info)) = probe_metad(cluster, metad).await
        {
            if !info.dashboard.is_empty() {
                return Ok(Some(info.dashboard));
            }
        } else if remembered.is_none() {
            // The metad binds the same port again when it restarts.
            remembered = read_optional(&cluster.daemon_dir(metad).join("state/web.addr"))?;
        }
    }
    Ok(remembered.map(|address| format!("https://{}", address.trim())))
}

fn stored_token(cluster: &DevCluster) -> Result<Option<String>> {
    let text = read_optional(&cluster.token_file())?;
    Ok(text.map(|text| text.trim().to_owned()).filter(|secret| grpc::pki::api_token_hash(secret).is_some()))
}

/// Makes sure that the stored token is valid. It is not after a revocation or a metadata recovery.
///
/// The cluster is usable without a token, so only a failure to store it is an error.
pub(super) async fn ensure_token(cluster: &DevCluster, sockets: Vec<String>) -> Result<()> {
    let control = Control::new(sockets, TIMEOUT)?;
    let path = cluster.token_file();
    if let Some(hash) = stored_token(cluster)?.as_deref().and_then(grpc::pki::api_token_hash) {
        let request = v1::CheckApiTokenRequest { hash: hash.0.to_vec() };
        match control.call(request, Rpc::check_api_token).await {
            Ok(v1::CheckApiTokenResponse { token: None }) => {
                std::fs::remove_file(&path).map_err(io_error(&path))?;
            }
            _ => return Ok(()),
        }
    }
    let Ok(secret) = create_token(&control).await else { return Ok(()) };
    // A temporary file has mode 0600. It is in a metad's directory so that `dev down --wipe` removes a leftover.
    let store = || {
        let mut file = tempfile::NamedTempFile::new_in(cluster.daemon_dir(Daemon::all(0)[0]))?;
        writeln!(file, "{secret}")?;
        file.persist(&path)?.sync_all()
    };
    store().map_err(io_error(&path))
}

async fn create_token(control: &Control) -> std::result::Result<String, ControlError> {
    let secret = grpc::pki::generate_api_token();
    let request = v1::CreateApiTokenRequest {
        name: TOKEN_NAME.into(),
        role: "admin".into(),
        hash: grpc::pki::api_token_hash(&secret).expect("a generated token is well-formed").0.to_vec(),
        ttl_ms: None,
        replace: true,
        user: String::new(),
        request_id: request_id(),
    };
    control.call(request, Rpc::create_api_token).await?;
    Ok(secret)
}
