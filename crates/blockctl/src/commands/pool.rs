//! `blockctl pool`, and the commands of `drive` and `volume` that concern pools.

use super::{drive, job, tiers};
use crate::prelude::*;

pub const DEFAULT_POOL: &str = "default";
const MEDIA: [&str; 4] = ["nvme", "ssd", "hdd", "auto"];

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// Create a pool, optionally with drives.
    #[command(after_help = examples!("pool create fast", "pool create bulk 3fa8 77c1 b204"))]
    Create {
        /// Name of the pool.
        pool: String,
        /// The drives, each as HOST:PATH or by a unique prefix of its ID.
        drives: Vec<String>,
        #[command(flatten)]
        options: AssignOptions,
    },
    /// List the pools with their usable capacity.
    #[command(visible_alias = "ls", after_help = examples!("pool list"))]
    List,
    /// Show a pool's capacity and drives.
    #[command(after_help = examples!("pool show fast"))]
    Show {
        /// Name of the pool.
        pool: String,
    },
    /// Delete a pool that has no drives and no volumes.
    #[command(visible_alias = "rm", after_help = examples!("pool delete fast"))]
    Delete {
        /// Name of the pool.
        pool: String,
    },
}

/// The options of the commands that change the pool of drives.
#[derive(clap::Args, Debug)]
pub struct AssignOptions {
    /// Leave the copies on the drives. Volumes that then lie entirely in the drives' new pool join it.
    #[arg(long)]
    keep_data: bool,
    #[command(flatten)]
    wait: job::OptionalWait,
}

/// Reports a change with the text `done`, or with `pending` and the job that it has started.
async fn finish(
    wait: &job::OptionalWait,
    control: &Control,
    schema: &str,
    response: &v1::DrainResponse,
    [done, pending]: [String; 2],
) -> Result<Output> {
    let Some(job) = &response.job else { return Ok(Output::new(schema, json::of(response), done)) };
    let text = format!("{pending}\nTo follow the job, run: blockctl job wait j{}", job.id);
    wait.finish(control, job.id, Output::new(schema, json::of(response), text)).await
}

impl Command {
    pub async fn run(self, context: &Context) -> Result<Output> {
        match self {
            Command::List => Ok(format_list(&list(context).await?)),
            Command::Show { pool } => show(context, &pool).await,
            Command::Create { pool, drives, options } => {
                let with = text_if(!drives.is_empty(), format!(" with {}", count(drives.len(), "drive")));
                let what = format!("pool {pool}{with}");
                let request = v1::AssignDrivesRequest { pool, create: true, ..Default::default() };
                options.run(context, request, &drives, ["create", "Created", &what]).await
            }
            Command::Delete { pool } => {
                let change = context.change(&format!("delete pool {pool}"))?;
                let done = Output::message("pool.delete/1", format!("Deleted pool {pool}"));
                change
                    .send(v1::DeletePoolRequest { name: pool, request_id: request_id() }, Rpc::delete_pool)
                    .await?;
                Ok(change.report(done))
            }
        }
    }
}

impl AssignOptions {
    /// Completes and sends `request`. The command's `verb`, its past tense and its `object` describe the change.
    async fn run(
        &self,
        context: &Context,
        mut request: v1::AssignDrivesRequest,
        drives: &[String],
        [verb, past, object]: [&str; 3],
    ) -> Result<Output> {
        for query in drives {
            request.drives.push(drive::find(context, query).await?.id);
        }
        request.keep_data = self.keep_data;
        request.request_id = request_id();
        let change = context.change(&format!("{verb} {object}"))?;
        let Some(response) = change.send(request, Rpc::assign_drives).await? else {
            return Ok(change.preview());
        };
        let texts =
            [format!("{past} {object}"), format!("{past} {object}. Copies of other pools are moving off")];
        finish(&self.wait, change.control(), &format!("pool.{verb}/2"), &response, texts).await
    }
}

async fn list(context: &Context) -> Result<Vec<v1::Pool>> {
    Ok(context.control()?.call(v1::ListPoolsRequest {}, Rpc::list_pools).await?.pools)
}

/// Looks up a pool by its name.
pub async fn find(context: &Context, name: &str) -> Result<v1::Pool> {
    list(context).await?.into_iter().find(|pool| pool.name == name).ok_or_else(|| {
        Failure::new(ErrorCode::NOT_FOUND, format!("No such pool: {name}"))
            .cause("the name is misspelled, or the pool has not been created")
            .fix("blockctl pool list")
    })
}

fn format_list(pools: &[v1::Pool]) -> Output {
    let rows = pools.iter().map(|pool| {
        let capacity = pool.capacity.clone().unwrap_or_default();
        let counts = [pool.drives.len().to_string(), pool.volumes.to_string()];
        let sizes =
            [capacity.raw, capacity.stored, capacity.usable_free, capacity.provisioned].map(format_size);
        [pool.name.clone(), Vec::from_iter(pool.media().map(|media| media.to_string())).join(",")]
            .into_iter()
            .chain(counts)
            .chain(sizes)
    });
    let text = table(&["NAME", "MEDIA", "DRIVES", "VOLUMES", "RAW", "STORED", "FREE", "PROVISIONED"], rows);
    Output::new("pool.list/1", json::of(&v1::Pools { pools: pools.to_vec() }), text)
}

async fn show(context: &Context, name: &str) -> Result<Output> {
    let pool = find(context, name).await?;
    let mut drives = drive::list(context).await?;
    drives.retain(|drive| pool.drives.contains(&drive.id));
    let lines = drives.iter().map(|drive| {
        let id = drive_id(drive.id);
        let used = format_size(drive.used);
        let capacity = format_size(drive.capacity);
        format!("{id} on {} at {} ({}, {used} of {capacity})", drive.node_name, drive.path, drive.state())
    });
    let capacity = pool.capacity.clone().unwrap_or_default();
    let free = format!(
        "{} with {} of each chunk",
        format_size(capacity.usable_free),
        count(capacity.copies, "copy")
    );
    let text = details(&[
        ("Pool", pool.name.clone()),
        ("Media", Vec::from_iter(pool.media().map(|media| media.to_string())).join(", ")),
        ("Volumes", format!("{} ({} provisioned)", pool.volumes, format_size(capacity.provisioned))),
        ("Stored", format_size(capacity.stored)),
        ("Free", text_if(!drives.is_empty(), free)),
        ("Raw", format!("{} of {} used", format_size(capacity.raw_used), format_size(capacity.raw))),
        ("Drives", Vec::from_iter(lines).join("\n")),
    ]);
    Ok(Output::new("pool.show/1", json::of(&pool), text))
}

/// Move drives into another pool, or correct a drive's media type.
///
/// If drives leave a pool, a job moves their copies to its remaining drives. The command is refused if they would not
/// fit there.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("drive set 3fa8 77c1 --pool fast", "drive set 3fa8 --media ssd"))]
pub struct SetDrives {
    /// The drives, each as HOST:PATH or by a unique prefix of its ID.
    #[arg(required = true)]
    drives: Vec<String>,
    /// The new pool, which may be `default`.
    #[arg(long, required_unless_present = "media")]
    pool: Option<String>,
    /// The media type, or `auto` for the detected one. Virtual disks and RAID controllers often report the wrong type.
    #[arg(long, value_parser = MEDIA, conflicts_with_all = ["pool", "keep_data", "wait", "no_wait"])]
    media: Option<String>,
    #[command(flatten)]
    options: AssignOptions,
}

impl SetDrives {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let SetDrives { mut drives, pool, media, options } = self;
        match media {
            Some(media) if drives.len() == 1 => {
                SetMedia { drive: drives.remove(0), media }.run(context).await
            }
            Some(_) => Err(Failure::usage("--media takes one drive", "run the command once for each drive")),
            None => {
                let pool = pool.unwrap_or_default();
                let what = format!("{} to pool {pool}", count(drives.len(), "drive"));
                let request = v1::AssignDrivesRequest { pool, ..Default::default() };
                options.run(context, request, &drives, ["add", "Added", &what]).await
            }
        }
    }
}

/// The arguments of `drive set --media`.
pub struct SetMedia {
    /// The drive, as HOST:PATH or by a unique prefix of its ID.
    drive: String,
    /// The media type, or `auto` for the detected one.
    media: String,
}

impl SetMedia {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let drive = drive::find(context, &self.drive).await?.id;
        let object = format!("the media type of drive {} to {}", drive_id(drive), self.media);
        let change = context.change(&format!("set {object}"))?;
        let media = self.media.parse::<v1::Media>().unwrap_or_default().into();
        change
            .send(v1::SetDriveMediaRequest { drive, media, request_id: request_id() }, Rpc::set_drive_media)
            .await?;
        Ok(change.done("drive.media/1", format!("Set {object}")))
    }
}

/// The options of `volume move` that do not apply to tiers.
const PLACING: [&str; 5] = ["pool", "failure_domain", "zones", "all_zones", "wait"];

/// Move a volume and its snapshots to another pool, tier or zone.
///
/// The volume stays online and fully replicated. Data that a clone reads from its parent stays with the parent. Without
/// options, the command moves the copies that violate the volume's current placement.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "volume move db --pool fast --wait",
    "volume move db --failure-domain zone --zones a,b,c",
    "volume move survey-2019 --tier cold",
    "volume move survey-2019 --recall",
))]
#[command(group = clap::ArgGroup::new("tiering").args(["tier", "recall"]).conflicts_with_all(PLACING))]
pub struct Move {
    /// Name of the volume.
    volume: String,
    /// The pool to move to.
    #[arg(long)]
    pool: Option<String>,
    /// Keep the copies of each chunk on different hosts, or in different zones.
    #[arg(long, value_name = "DOMAIN", value_parser = ["host", "zone"])]
    failure_domain: Option<String>,
    /// Use only hosts in these zones, separated by commas.
    #[arg(long, value_delimiter = ',')]
    zones: Vec<String>,
    /// Lift the restriction to certain zones.
    #[arg(long, conflicts_with = "zones")]
    all_zones: bool,
    /// The tier to move to: hot, warm or cold. To go cold, the volume must be detached, and have no clones and no
    /// protected snapshots. Its snapshots and contents are backed up and verified, and only then freed.
    #[arg(long)]
    tier: Option<protection_rules::tiers::Tier>,
    /// Bring a cold volume back into the pool that it has left.
    #[arg(long)]
    recall: bool,
    #[command(flatten)]
    losses: tiers::Losses,
    #[command(flatten)]
    wait: job::OptionalWait,
}

impl Move {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let waiting = self.wait.waiting;
        if self.recall {
            return tiers::recall(context, self.volume, self.losses, waiting).await;
        }
        if self.losses.abandon || self.losses.skip_damaged {
            return Err(Failure::usage(
                "--abandon and --skip-damaged apply only to a recall",
                "add --recall",
            ));
        }
        if let Some(tier) = self.tier {
            return tiers::move_volume(context, self.volume, tier, waiting).await;
        }
        let name = &self.volume;
        let change = context.change(&format!("move volume {name}"))?;
        let request = v1::MoveVolumeRequest {
            name: name.clone(),
            pool: self.pool.unwrap_or_default(),
            failure_domain: self
                .failure_domain
                .and_then(|word| word.parse::<v1::FailureDomain>().ok())
                .unwrap_or_default()
                .into(),
            zones: self.zones,
            all_zones: self.all_zones,
            request_id: request_id(),
            ..Default::default()
        };
        let Some(response) = change.send(request, Rpc::move_volume).await? else {
            return Ok(change.preview());
        };
        let volume = change.control().volume(name).await?;
        let placement = volume.placement.unwrap_or_default();
        if !placement.inherited_pools.is_empty() {
            eprintln!(
                "The data that {name} reads from {} stays in pool {}. To move it too, run: blockctl volume flatten {name}",
                volume.parent.unwrap_or_default(),
                placement.inherited_pools.join(", ")
            );
        }
        let target = target_text(&placement);
        let texts =
            [format!("Volume {name} is in pool {target}"), format!("Moving volume {name} to pool {target}")];
        finish(&self.wait, change.control(), "volume.move/2", &response, texts).await
    }
}

/// Formats a placement like `fast, one copy per zone, only in zones a, b, c`.
fn target_text(placement: &v1::Placement) -> String {
    let domain = text_if(placement.failure_domain() == v1::FailureDomain::Zone, ", one copy per zone");
    let zones =
        text_if(!placement.zones.is_empty(), format!(", only in zones {}", placement.zones.join(", ")));
    format!("{}{domain}{zones}", placement.pool)
}

/// Describes a placement for `volume show`. The text is empty for the default placement.
pub fn placement_text(volume: &v1::Volume) -> String {
    let Some(placement) =
        volume.placement.as_ref().filter(|placement| **placement != v1::Placement::unrestricted())
    else {
        return String::new();
    };
    let misplaced = count(placement.misplaced_replicas, "copy");
    let mut lines = vec![target_text(placement)];
    match (placement.job, placement.misplaced_replicas) {
        (Some(job), _) => lines.push(format!("job j{job} has {misplaced} left to move there")),
        (None, 1..) => lines.push(format!("{misplaced} misplaced; see blockctl explain VOLUME_MISPLACED")),
        (None, 0) => {}
    }
    if !placement.inherited_pools.is_empty() {
        lines.push(format!("its parent's data is in pool {}", placement.inherited_pools.join(", ")));
    }
    lines.join("\n")
}
