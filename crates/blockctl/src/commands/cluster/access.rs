//! Join tokens, the roles of the metads, and `blockctl cluster rotate-ca`.

use crate::prelude::*;
use grpc::v1::RotationStep;

/// The time that a new voter may take to receive the cluster's state.
const PROMOTE_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The options of a join token.
#[derive(clap::Args, Debug)]
pub struct Token {
    /// Time after which the token expires.
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = values::duration)]
    ttl: Duration,
    /// Admit only blockd. The host can then store and attach volumes, but not administer the cluster.
    #[arg(long = "storage-only")]
    node_only: bool,
    /// Create no token, and cancel all that have not been used.
    #[arg(long, conflicts_with_all = ["ttl", "node_only"])]
    cancel_all: bool,
}

impl Token {
    pub async fn run(self, context: &Context) -> Result<Output> {
        if self.cancel_all {
            let change = context.change("cancel all unused join tokens")?;
            change.send(v1::CancelTokensRequest {}, Rpc::cancel_tokens).await?;
            return Ok(change.done("cluster.token.cancel/1", "Cancelled all unused join tokens".into()));
        }
        let change = context.change("create a join token")?;
        let request = v1::TokenRequest { ttl_ms: values::millis(self.ttl).max(1), node_only: self.node_only };
        let Some(v1::TokenResponse { token, expires_ms }) = change.send(request, Rpc::token).await? else {
            return Ok(change.preview());
        };
        let json = json!({"token": token, "expires_ms": expires_ms, "node_only": self.node_only});
        Ok(Output::new("cluster.token/1", json, token))
    }
}

pub async fn metads(context: &Context) -> Result<Output> {
    let listed = context.control()?.call(v1::ListMetadsRequest {}, Rpc::list_metads).await?;
    let text = columns!(for metad in &listed.metads => {
        "ID" => metad.id,
        "HOST" => metad.name,
        "ADDRESS" => metad.address,
        "ROLE" => if metad.leaving { "leaving" } else if metad.voter { "active" } else { "spare" },
    });
    Ok(Output::new("cluster.metads/1", json::of(&listed), text))
}

pub async fn promote(context: &Context, id: u64) -> Result<Output> {
    let change = context.change(&format!("make metadata server {id} active"))?.with_timeout(PROMOTE_TIMEOUT);
    change.send(v1::AddMetadRequest { id, address: String::new() }, Rpc::add_metad).await?;
    Ok(change.done("cluster.promote/1", format!("Metadata server {id} is active")))
}

/// Replace the cluster's certificate authority.
///
/// The daemons get new certificates without interrupting I/O. The certificates of all users stop working, except
/// those that were created after `--prepare`, and unused join tokens are cancelled. If the command is interrupted, run it again.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("cluster rotate-ca --prepare", "cluster rotate-ca"))]
pub struct RotateCa {
    /// Only add the new authority, so that users can get new certificates before the old ones stop working.
    #[arg(long)]
    prepare: bool,
    /// Continue without daemons that are down. Each will need `cluster join` with a new token.
    #[arg(long = "skip-down")]
    force: bool,
    /// Time to wait for the daemons at each of the three steps.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = values::duration)]
    timeout: Duration,
}

impl RotateCa {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let change = match self.prepare {
            true => context.change("add a new certificate authority")?,
            false => context.destructive_change(
                "replace the certificate authority, which invalidates the users' certificates",
                "rotate",
            )?,
        };
        let steps = [RotationStep::Trust, RotationStep::Sign, RotationStep::Retire];
        let mut state = v1::RotateCaResponse::default();
        for step in &steps[..if self.prepare { 1 } else { steps.len() }] {
            let Some(reached) = self.take(&change, *step).await? else { return Ok(change.preview()) };
            state = reached;
            if self.force && !state.behind.is_empty() {
                eprintln!("Continuing without {}", list(&state.behind));
            }
            // After the last step, running the command again would start another rotation.
            if !state.behind.is_empty() && !self.force && *step != RotationStep::Retire {
                // An earlier run may have switched, so only a run that merely prepares can promise more.
                let effect = match self.prepare {
                    true => "",
                    false => {
                        "; the daemons keep working, but users that `user list` shows with the old CA may \
                              already be locked out"
                    }
                };
                return Err(Failure::new(
                    ErrorCode::ROTATION_WAITING,
                    "the rotation is waiting for some daemons",
                )
                .cause(format!("no confirmation from {}{effect}", list(&state.behind)))
                .fix("start or remove them and run the command again, or add --skip-down"));
            }
        }
        let v1::RotateCaResponse { behind, fingerprint } = state;
        let mut text = match self.prepare {
            true => format!(
                "Added certificate authority {fingerprint}\nNext, run `user create --replace` for each user, and then `cluster rotate-ca`"
            ),
            false => format!("Replaced the certificate authority with {fingerprint}"),
        };
        if !behind.is_empty() {
            text += &format!("\nNo confirmation from {}. See: blockctl explain E2106", list(&behind));
        }
        let json = json!({"fingerprint": fingerprint, "finished": !self.prepare, "behind": behind});
        Ok(Output::new("cluster.rotate-ca/1", json, text))
    }

    /// Takes a step, and waits until all daemons have followed or the timeout has passed.
    async fn take(&self, change: &Change, step: RotationStep) -> Result<Option<v1::RotateCaResponse>> {
        let deadline = Instant::now() + self.timeout;
        let mut request = v1::RotateCaRequest { step: step.into(), skip_down: self.force };
        loop {
            match change.send(std::mem::take(&mut request), Rpc::rotate_ca).await? {
                Some(state) if !state.behind.is_empty() && Instant::now() < deadline => {}
                state => return Ok(state),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
