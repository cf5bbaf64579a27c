//! `blockctl volume grant` and `revoke`.

use crate::prelude::*;

/// Allow a user to open a volume and its snapshots with NBD over TCP.
///
/// The grant replaces the user's earlier one for this volume. Clients on a host's Unix socket need no grant.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "volume grant web host7",
    "volume grant db backup --read-only",
    "volume grant db k8s --kubernetes --claim shop/orders --contents ext4",
))]
pub struct Grant {
    /// Name of the volume.
    volume: String,
    /// Name of a user from `blockctl user create`.
    user: String,
    /// Allow only reading. The user's connections that may write are ended.
    #[arg(long)]
    read_only: bool,
    /// The user is that of a Kubernetes driver. Print the objects for `kubectl create`.
    #[arg(long, conflicts_with = "read_only")]
    kubernetes: bool,
    #[command(flatten)]
    claim: crate::claim::objects::ClaimOptions,
}

/// Formats a grant as `backup` or `backup (read-only)`.
pub fn grant_text(user: &str, read_only: bool) -> String {
    format!("{user}{}", text_if(read_only, " (read-only)"))
}

impl Grant {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let Grant { volume, user, read_only, kubernetes, claim } = self;
        let object = format!("volume {volume} to user {}", grant_text(&user, read_only));
        let change = context.change(&format!("grant {object}"))?;
        let output = Output::message("volume.grant/1", format!("Granted {object}"));
        if kubernetes {
            let dry_run = context.dry_run.then(client::control::dry_run_id);
            let objects = claim.hand_over(change.control(), &volume, &user, dry_run).await?;
            return Ok(change.report(crate::claim::with_objects(output, objects)));
        }
        let request = v1::GrantVolumeRequest { name: volume, user, read_only, request_id: request_id() };
        change.send(request, Rpc::grant_volume).await?;
        Ok(change.report(output))
    }
}

/// Remove a user's grant for a volume.
///
/// The user's connections to the volume and its snapshots are ended.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("volume revoke web host7"))]
pub struct Revoke {
    /// Name of the volume.
    volume: String,
    /// Name of the user.
    user: String,
}

impl Revoke {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let Revoke { volume, user } = self;
        let object = format!("volume {volume} from user {user}");
        let change = context.change(&format!("revoke {object}"))?;
        let request = v1::RevokeVolumeRequest { name: volume, user, request_id: request_id() };
        change.send(request, Rpc::revoke_volume).await?;
        Ok(change.done("volume.revoke/1", format!("Revoked {object}")))
    }
}

/// The argument of `volume detach --kubernetes`.
pub struct Unpublish {
    /// Name of the volume.
    pub volume: String,
}

impl Unpublish {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let object = format!("volume {} from all hosts", self.volume);
        let change = context.destructive_change(&format!("unpublish {object}"), &self.volume)?;
        let volume = change.control().volume(&self.volume).await?;
        let name = self.volume;
        let host = String::new();
        let request_id = request_id();
        if volume.share.is_some() {
            change.send(v1::DetachShareRequest { name, host, request_id }, Rpc::detach_share).await?;
        } else {
            let revision = volume.publication.map(|own| own.revision);
            change
                .send(v1::UnpublishVolumeRequest { name, host, revision, request_id }, Rpc::unpublish_volume)
                .await?;
        }
        Ok(change.done("volume.unpublish/1", format!("Unpublished {object}")))
    }
}
