//! `blockctl tier` and `blockctl cost`, and in the submodules `lifecycle` and `standby`. See `docs/guides/lifecycle.md`.

pub mod lifecycle;
pub mod standby;

use super::backup::access;
use super::backup::tasks::{self, Waiting};
use super::job;
use crate::context::Context;
use crate::error::{ErrorCode, Failure, Result};
use crate::output::{Output, now_ms, table, text_if};
use api::v1;
use backup::Work;
use backup::tiers::{AgeReset, ColdState, Tier, TierConfig, TierWork};
use client::control::{Control, Rpc, request_id};
use client::records::Commit;
use client::tiers::Inventory;
use proto::names::project_of;
use proto::text::{format_size, parse_size};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

#[derive(clap::Subcommand, Debug)]
#[command(infer_subcommands = true)]
pub enum Command {
    Set(Set),
    /// Remove the settings of a tier. Its volumes stay where they are, and cold ones can still be recalled.
    #[command(after_help = examples!("tier unset warm"))]
    Unset {
        /// hot, warm or cold.
        tier: Tier,
    },
    /// List the tiers, or the tier of each volume.
    #[command(visible_alias = "ls", after_help = examples!("tier list", "tier list --volumes"))]
    List {
        /// List the volumes instead of the tiers.
        #[arg(long)]
        volumes: bool,
    },
    /// Move a volume to another tier.
    ///
    /// Between hot and warm, the volume stays online. To go cold, it must be detached, and have no clones and no
    /// protected snapshots. Its snapshots and contents are backed up and verified, and only then freed.
    #[command(after_help = examples!("tier move survey-2019 cold", "tier move survey-2019 hot --no-wait"))]
    Move {
        /// Name of the volume.
        volume: String,
        /// hot, warm or cold.
        tier: Tier,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Bring a cold volume back into the pool that it has left, with its snapshots.
    #[command(after_help = examples!("tier recall survey-2019"))]
    Recall {
        /// Name of the volume.
        volume: String,
        /// Restore nothing: release the volume with whatever it holds locally, and unpin its backups.
        #[arg(long)]
        abandon: bool,
        #[command(flatten)]
        waiting: Waiting,
    },
}

impl Command {
    pub async fn run(self, context: &Context) -> Result<Output> {
        match self {
            Command::Set(args) => args.run(context).await,
            Command::Unset { tier } => {
                let (change, message) =
                    (context.change(&format!("unset the {tier} tier"))?, format!("Unset the {tier} tier"));
                tasks::commit(
                    &change,
                    &Commit::new().delete::<TierConfig>(tier.as_str()).event("LifecycleTierSet", &message),
                )
                .await?;
                Ok(change.report(Output::message("tier.unset/1", message)))
            }
            Command::List { volumes: false } => Ok(list_tiers(&Inventory::fetch(&context.control()?).await?)),
            Command::List { volumes: true } => {
                Ok(list_volumes(&Inventory::fetch(&context.control()?).await?))
            }
            Command::Move { volume, tier, waiting } => move_volume(context, volume, tier, waiting).await,
            Command::Recall { volume, abandon, waiting } => {
                let inventory = Inventory::fetch(&context.control()?).await?;
                if !needs_recall(&inventory, find(&inventory, &volume)?) {
                    return Err(Failure::new(ErrorCode::NOT_COLD, format!("volume {volume} is not cold"))
                        .fix("blockctl tier list --volumes"));
                }
                let change = match abandon {
                    true => context
                        .destructive_change(&format!("give up the cold copy of volume {volume}"), &volume)?,
                    false => context.change(&format!("recall volume {volume}"))?,
                };
                let work = Work::Tier(TierWork::Recall { volume, tier: None, abandon });
                tasks::run(context, &change, "tier.recall/1", work, waiting).await
            }
        }
    }
}

/// Set up or change a tier. The hot and the warm tier are pools, and the cold tier is a repository.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "tier set hot --pool fast --max-size 1TB --cost-per-gb 0.10",
    "tier set cold --repository offsite --cost-per-gb 0.01",
))]
pub struct Set {
    /// hot, warm or cold.
    tier: Tier,
    /// Pool of the hot or the warm tier.
    #[arg(long, value_name = "NAME")]
    pool: Option<String>,
    /// Repository of the cold tier.
    #[arg(long, value_name = "NAME", conflicts_with = "pool")]
    repository: Option<String>,
    /// Amount of data, counting one copy, above which no volume is moved into the tier, or 0 for no limit.
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    max_size: Option<u64>,
    /// Price of one GB for one month, in any currency.
    #[arg(long, value_name = "PRICE", value_parser = parse_price)]
    cost_per_gb: Option<f64>,
}

/// Parses a price such as `0.03` or `$0.03`.
pub fn parse_price(text: &str) -> std::result::Result<f64, &'static str> {
    let price = text.trim_start_matches('$').parse().ok();
    price.filter(|price: &f64| price.is_finite() && *price >= 0.0).ok_or("expected a price such as 0.03")
}

/// Returns the error for settings of a tier or a rule that are not valid.
pub fn invalid(message: String, fix: impl Into<String>) -> Failure {
    Failure::new(ErrorCode::INVALID_TIER_OR_RULE, message).fix(fix)
}

impl Set {
    async fn run(self, context: &Context) -> Result<Output> {
        let (tier, kind) = (self.tier, self.tier.location_kind());
        let change = context.change(&format!("set the {tier} tier"))?;
        let inventory = Inventory::fetch(change.control()).await?;
        let old = inventory.config(tier);
        let (given, other) =
            if tier == Tier::Cold { (self.repository, self.pool) } else { (self.pool, self.repository) };
        let location = given.or(old.as_ref().map(|old| old.location.clone())).filter(|_| other.is_none());
        let location = location.ok_or_else(|| {
            invalid(format!("the {tier} tier is a {kind}"), format!("name it with --{kind}"))
        })?;
        check_location(change.control(), &inventory, tier, &location).await?;
        let old = old.unwrap_or_default();
        let config = TierConfig {
            location,
            max_bytes: self.max_size.or(old.max_bytes).filter(|max| *max > 0),
            cost_per_gb: self.cost_per_gb.unwrap_or(old.cost_per_gb),
        };
        let message = format!("Set the {tier} tier to {kind} {}", config.location);
        let commit = Commit::new()
            .expect::<TierConfig>(tier.as_str(), inventory.records.version::<TierConfig>(tier.as_str()));
        tasks::commit(&change, &commit.put(tier.as_str(), &config).event("LifecycleTierSet", &message))
            .await?;
        Ok(change.report(Output::message("tier.set/1", message)))
    }
}

async fn check_location(control: &Control, inventory: &Inventory, tier: Tier, location: &str) -> Result<()> {
    if tier == Tier::Cold {
        return access::fetch(control, location).await.map(drop);
    }
    let other = if tier == Tier::Hot { Tier::Warm } else { Tier::Hot };
    if control
        .call(v1::ListPoolsRequest {}, Rpc::list_pools)
        .await?
        .pools
        .iter()
        .all(|pool| pool.name != location)
    {
        Err(Failure::new(ErrorCode::NOT_FOUND, format!("No such pool: {location}")).fix("blockctl pool list"))
    } else if inventory.config(other).is_some_and(|config| config.location == location) {
        Err(invalid(
            format!("pool {location} is the {other} tier"),
            format!("use another pool, or run: blockctl tier unset {other}"),
        ))
    } else {
        Ok(())
    }
}

fn find<'a>(inventory: &'a Inventory, name: &str) -> Result<&'a v1::VolumeSummary> {
    let missing =
        || Failure::new(ErrorCode::NOT_FOUND, format!("No such volume: {name}")).fix("blockctl volume list");
    inventory.volumes.iter().find(|volume| volume.name == name).ok_or_else(missing)
}

fn needs_recall(inventory: &Inventory, volume: &v1::VolumeSummary) -> bool {
    inventory.cold_copy(volume).is_some_and(|cold| cold.state != ColdState::Recalled)
}

async fn move_volume(context: &Context, name: String, tier: Tier, waiting: Waiting) -> Result<Output> {
    let change = context.change(&format!("move volume {name} to the {tier} tier"))?;
    let inventory = Inventory::fetch(change.control()).await?;
    let volume = find(&inventory, &name)?;
    let (current, bytes) = inventory.placement(volume);
    let unavailable = |cause| Failure::new(ErrorCode::TIER_UNAVAILABLE, cause).fix("blockctl tier list");
    let config = match inventory.config(tier) {
        Some(config) if current == Some(tier) => config,
        _ => inventory.admit(tier, bytes).map_err(unavailable)?,
    };
    if tier == Tier::Cold {
        if let Some(detail) = client::tiers::check_unneeded(change.control(), &name).await? {
            let fix = "detach the volume, flatten or delete its clones, and wait until none of its snapshots is protected";
            return Err(Failure::new(ErrorCode::CANNOT_GO_COLD, format!("volume {name} cannot go cold"))
                .cause(detail.message)
                .fix(fix));
        }
        let work = Work::Tier(TierWork::Archive { volume: name, rule: None });
        return tasks::run(context, &change, "tier.move/1", work, waiting).await;
    } else if needs_recall(&inventory, volume) {
        let work = Work::Tier(TierWork::Recall { volume: name, tier: Some(tier), abandon: false });
        return tasks::run(context, &change, "tier.move/1", work, waiting).await;
    }
    let message = format!("Moving volume {name} to the {tier} tier (pool {})", config.location);
    let request = v1::MoveVolumeRequest {
        name: name.clone(),
        pool: config.location,
        request_id: request_id(),
        ..Default::default()
    };
    // This goes first, so that no rule undoes the move.
    let reset = Commit::new().put(&volume.id.to_string(), &AgeReset(now_ms()));
    tasks::commit(&change, &reset).await?;
    let Some(response) = change.send(request, Rpc::move_volume).await? else { return Ok(change.preview()) };
    tasks::commit(&change, &Commit::new().event("LifecycleMoved", &message)).await?;
    match response.job {
        Some(job) if waiting.no_wait => Ok(job::started("tier.move/1", &job)),
        Some(job) => job::wait(change.control(), job.id, Duration::MAX).await,
        None => Ok(Output::message("tier.move/1", format!("Volume {name} is in the {tier} tier"))),
    }
}

fn list_tiers(inventory: &Inventory) -> Output {
    let (mut rows, mut json) = (Vec::new(), Vec::new());
    for (tier, config) in Tier::ALL.into_iter().filter_map(|tier| Some((tier, inventory.config(tier)?))) {
        let (volumes, bytes) = inventory.usage(tier);
        json.push(json!({
            "tier": tier, "location": config.location, "volumes": volumes, "used_bytes": bytes,
            "max_bytes": config.max_bytes, "cost_per_gb": config.cost_per_gb, "cost": config.cost(bytes),
        }));
        rows.push([
            tier.to_string(),
            format!("{} {}", tier.location_kind(), config.location),
            volumes.to_string(),
            format_size(bytes),
            config.max_bytes.map(format_size).unwrap_or_default(),
            config.cost_per_gb.to_string(),
            format!("{:.2}", config.cost(bytes)),
        ]);
    }
    let text = table(&["TIER", "LOCATION", "VOLUMES", "USED", "MAXIMUM", "COST/GB", "COST/MONTH"], rows);
    Output::new("tier.list/1", json!({"tiers": json}), text)
}

fn list_volumes(inventory: &Inventory) -> Output {
    let (mut rows, mut json, mut volumes) = (Vec::new(), Vec::new(), Vec::from_iter(&inventory.volumes));
    volumes.sort_by_key(|volume| &volume.name);
    for volume in volumes {
        let (tier, bytes) = inventory.placement(volume);
        let state =
            inventory.cold_copy(volume).map(|cold| cold.state).filter(|state| *state != ColdState::Recalled);
        let last_used_ms = volume.usage.as_ref().map(|usage| usage.last_used_ms).filter(|time| *time != 0);
        json.push(json!({
            "volume": volume.name, "tier": tier, "pool": volume.pool, "used_bytes": bytes, "cold_state": state,
            "last_used_ms": last_used_ms, "attached": volume.attached_node != 0,
        }));
        let last_used =
            if volume.attached_node != 0 { Some("now".into()) } else { last_used_ms.map(crate::output::ago) };
        rows.push([
            volume.name.clone(),
            tier.map(|tier| tier.to_string()).unwrap_or_default(),
            volume.pool.clone(),
            format_size(bytes),
            last_used.unwrap_or_default(),
            state
                .filter(|state| *state != ColdState::Cold)
                .map(|state| state.as_str().into())
                .unwrap_or_default(),
        ]);
    }
    let text = table(&["VOLUME", "TIER", "POOL", "USED", "LAST USED", "NOTE"], rows);
    Output::new("tier.volumes/1", json!({"volumes": json}), text)
}

/// Report the monthly cost of each project's volumes.
///
/// It is the space that one replica of each volume and its snapshots occupies, at the price of its tier. A cold volume
/// counts with the space that it had occupied. Backups and the trash do not count.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("cost", "cost --format json"))]
pub struct Cost {}

/// The bytes in the hot, the warm and the cold tier, and in none.
type Amounts = [u64; 4];

impl Cost {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let inventory = Inventory::fetch(&context.control()?).await?;
        let (mut projects, mut total) = (BTreeMap::<Option<&str>, Amounts>::new(), Amounts::default());
        for volume in &inventory.volumes {
            let (tier, bytes) = inventory.placement(volume);
            let column = Tier::ALL.iter().position(|each| Some(*each) == tier).unwrap_or(Tier::ALL.len());
            projects.entry(project_of(&volume.name)).or_default()[column] += bytes;
            total[column] += bytes;
        }
        let configs = Tier::ALL.map(|tier| inventory.config(tier).unwrap_or_default());
        let cost = |amounts: &Amounts| {
            configs.iter().zip(amounts).map(|(config, bytes)| config.cost(*bytes)).sum::<f64>()
        };
        let row = |(name, amounts): (&str, &Amounts)| {
            let sizes = amounts.map(|bytes| text_if(bytes > 0, format_size(bytes)));
            Vec::from_iter(
                [name.to_owned()].into_iter().chain(sizes).chain([format!("{:.2}", cost(amounts))]),
            )
        };
        let rows = projects
            .iter()
            .map(|(name, amounts)| (name.unwrap_or("(none)"), amounts))
            .chain([("Total", &total)]);
        let text = table(&["PROJECT", "HOT", "WARM", "COLD", "NO TIER", "COST/MONTH"], rows.map(row));
        let to_json = |(project, amounts): (&Option<&str>, &Amounts)| {
            let [hot, warm, cold, other] = amounts;
            json!({
                "project": project, "hot_bytes": hot, "warm_bytes": warm, "cold_bytes": cold, "other_bytes": other,
                "cost": cost(amounts),
            })
        };
        let json = json!({"projects": Value::from_iter(projects.iter().map(to_json)), "cost": cost(&total)});
        Ok(Output::new("cost/1", json, text))
    }
}
