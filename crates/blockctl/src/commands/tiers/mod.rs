//! `blockctl tier` and `blockctl df --cost`, and in the submodules `lifecycle` and `standby`. See
//! `docs/guides/lifecycle.md`.

pub mod lifecycle;
pub mod standby;

use crate::commands::job::{self, Waiting};
use crate::prelude::*;
use declarative::values::parse_price;
use protection_rules::tiers::Tier;
use proto::names::project_of;
use std::collections::BTreeMap;

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    Set(Set),
    /// Remove the settings of a tier. Its volumes stay where they are, and cold ones can still be recalled.
    #[command(visible_alias = "rm", after_help = examples!("tier remove warm"))]
    Remove {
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
}

impl Command {
    pub async fn run(self, context: &Context) -> Result<Output> {
        match self {
            Command::Set(args) => args.run(context).await,
            Command::Remove { tier } => {
                let change = context.change(&format!("unset the {tier} tier"))?;
                let request = v1::UnsetTierRequest { tier: tier.to_api().into(), request_id: request_id() };
                job::run(&change, "tier.unset/1", request, Rpc::unset_tier).await
            }
            Command::List { volumes: false } => list_tiers(&context.control()?).await,
            Command::List { volumes: true } => list_volumes(&context.control()?).await,
        }
    }
}

/// The data that a recall may give up.
#[derive(clap::Args, Clone, Copy, Debug)]
pub struct Losses {
    /// In a recall, restore nothing: release the volume with whatever it holds locally, and unpin its backups.
    #[arg(long)]
    pub abandon: bool,
    /// In a recall, give up the snapshots whose backups are damaged, instead of failing.
    #[arg(long, conflicts_with = "abandon")]
    pub skip_damaged: bool,
}

pub async fn move_volume(context: &Context, name: String, tier: Tier, waiting: Waiting) -> Result<Output> {
    let change = context.change(&format!("move volume {name} to the {tier} tier"))?;
    let request = v1::MoveToTierRequest { name, tier: tier.to_api().into(), request_id: request_id() };
    waiting.run(&change, "tier.move/2", request, Rpc::move_to_tier).await
}

pub async fn recall(context: &Context, name: String, losses: Losses, waiting: Waiting) -> Result<Output> {
    let Losses { abandon, skip_damaged } = losses;
    let verb = if abandon { "give up the cold copy of" } else { "recall" };
    let change = context.risky_change(&format!("{verb} volume {name}"), &name, abandon || skip_damaged)?;
    let request = v1::RecallVolumeRequest { name, abandon, skip_damaged, request_id: request_id() };
    waiting.run(&change, "tier.recall/2", request, Rpc::recall_volume).await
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
    #[arg(long, value_name = "SIZE", value_parser = values::size)]
    max_size: Option<u64>,
    /// Price of one GB for one month, in any currency.
    #[arg(long, value_name = "PRICE", value_parser = parse_price)]
    cost_per_gb: Option<f64>,
}

impl Set {
    async fn run(self, context: &Context) -> Result<Output> {
        let tier = self.tier;
        let kind = self.tier.location_kind();
        let change = context.change(&format!("set the {tier} tier"))?;
        let (location, other) =
            if tier == Tier::Cold { (self.repository, self.pool) } else { (self.pool, self.repository) };
        if other.is_some() {
            return Err(Failure::new(
                ErrorCode::INVALID_TIER_OR_RULE,
                format!("the {tier} tier is a {kind}"),
            )
            .fix(format!("name it with --{kind}")));
        }
        let request = v1::SetTierRequest {
            tier: tier.to_api().into(),
            location,
            max_bytes: self.max_size,
            cost_per_gb: self.cost_per_gb,
            request_id: request_id(),
        };
        job::run(&change, "tier.set/1", request, Rpc::set_tier).await
    }
}

async fn list_tiers(control: &Control) -> Result<Output> {
    let listed = control.call(v1::ListRequest {}, Rpc::list_tiers).await?;
    let kind = |tier| Tier::from_api(tier).map_or("", Tier::location_kind);
    let text = columns!(for tier in listed.tiers.iter() => {
        "TIER" => tier.tier(),
        "LOCATION" => format!("{} {}", kind(tier.tier()), tier.location),
        "VOLUMES" => tier.volumes,
        "USED" => format_size(tier.used_bytes),
        "MAXIMUM" => tier.max_bytes.map(format_size).unwrap_or_default(),
        "COST/GB" => tier.cost_per_gb,
        "COST/MONTH" => format!("{:.2}", tier.cost_per_month),
    });
    Ok(Output::new("tier.list/2", json::of(&listed), text))
}

async fn list_volumes(control: &Control) -> Result<Output> {
    let listed = control.call(v1::ListByVolumeRequest::default(), Rpc::list_volume_tiers).await?;
    let is_notable = |state| !matches!(state, v1::ColdState::Unspecified | v1::ColdState::Cold);
    let last_used = |ms: u64| text_if(ms != 0, ago(ms));
    let text = columns!(for volume in &listed.volumes => {
        "VOLUME" => volume.volume,
        "TIER" => text_if(volume.tier() != v1::TierLevel::Unspecified, volume.tier().to_string()),
        "POOL" => volume.pool,
        "USED" => format_size(volume.used_bytes),
        "LAST USED" => if volume.attached { "now".to_owned() } else { last_used(volume.last_used_ms) },
        "NOTE" => text_if(is_notable(volume.cold_state()), volume.cold_state().to_string()),
    });
    Ok(Output::new("tier.volumes/1", json::of(&listed), text))
}

/// The bytes in the hot, the warm and the cold tier, and in none.
type Amounts = [u64; 4];

pub async fn cost(context: &Context) -> Result<Output> {
    let control = context.control()?;
    let tiers = control.call(v1::ListRequest {}, Rpc::list_tiers).await?.tiers;
    let volumes = control.call(v1::ListByVolumeRequest::default(), Rpc::list_volume_tiers).await?.volumes;
    let mut projects = BTreeMap::<Option<&str>, Amounts>::new();
    let mut total = Amounts::default();
    for volume in &volumes {
        let tier = Tier::from_api(volume.tier());
        let bytes = volume.used_bytes;
        let column = Tier::ALL.iter().position(|each| Some(*each) == tier).unwrap_or(Tier::ALL.len());
        projects.entry(project_of(&volume.volume)).or_default()[column] += bytes;
        total[column] += bytes;
    }
    let prices = Tier::ALL
        .map(|tier| tiers.iter().find(|set| set.tier() == tier.to_api()).map_or(0.0, |set| set.cost_per_gb));
    let cost = |amounts: &Amounts| {
        prices.iter().zip(amounts).map(|(price, bytes)| *bytes as f64 / 1e9 * price).sum::<f64>()
    };
    let row = |(name, amounts): (&str, &Amounts)| {
        let sizes = amounts.map(|bytes| text_if(bytes > 0, format_size(bytes)));
        Vec::from_iter([name.to_owned()].into_iter().chain(sizes).chain([format!("{:.2}", cost(amounts))]))
    };
    let rows =
        projects.iter().map(|(name, amounts)| (name.unwrap_or("(none)"), amounts)).chain([("Total", &total)]);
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
