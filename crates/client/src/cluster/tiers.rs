//! The methods for tiers and lifecycle rules. See `docs/guides/lifecycle.md`.

use super::backups::{by_name, check_name};
use super::{Cluster, Destination, Error, Result};
use crate::control::Rpc;
use crate::records::{self, Commit, refusal};
use crate::selector::Selector;
use crate::tiers::{self, Inventory, Step};
use crate::v1;
use backup::health::TierUsage;
use backup::tiers::{AgeReset, ColdState, Rule, Tier, TierConfig, TierWork};
use backup::{RepositoryConfig, Task, Work};
use proto::ErrorCode;
use std::collections::BTreeMap;

impl Cluster {
    /// Sets up a tier, or replaces its settings. No volume moves.
    ///
    /// # Errors
    ///
    /// Fails if its pool or repository is not found, if another tier has that pool, or if the cost is negative.
    pub async fn set_tier(&self, tier: Tier, config: TierConfig) -> Result<()> {
        let (known, location) = (records::read(&self.control, backup::WATCHED).await?, &config.location);
        if !config.cost_per_gb.is_finite() || config.cost_per_gb < 0.0 {
            return Err(Error::InvalidArgument("the cost must be a number that is not negative".into()));
        }
        let mut commit = Commit::new();
        if tier == Tier::Cold {
            commit =
                commit.expect::<RepositoryConfig>(location, records::repository(&known, location)?.version);
        } else {
            let other = if tier == Tier::Hot { Tier::Warm } else { Tier::Hot }.as_str();
            let pools = self.control.call(v1::ListPoolsRequest {}, Rpc::list_pools).await?.pools;
            if pools.iter().all(|pool| pool.name != *location) {
                return Err(Error::InvalidArgument(format!("pool {location} does not exist")));
            } else if known.value::<TierConfig>(other).is_some_and(|other| other.location == *location) {
                return Err(Error::InvalidArgument(format!("pool {location} is already the {other} tier")));
            }
            commit = commit.expect::<TierConfig>(other, known.version::<TierConfig>(other));
        }
        let text = format!("Set the {tier} tier to {} {location}", tier.location_kind());
        Ok(commit
            .put(tier.as_str(), &config)
            .event("LifecycleTierSet", &text)
            .send(&self.control)
            .await
            .map(drop)?)
    }

    /// Returns the tiers that have been set up, from hot to cold, with their contents.
    ///
    /// # Errors
    ///
    /// Fails only for the reasons that [all methods](Cluster#errors) share.
    pub async fn list_tiers(&self) -> Result<Vec<TierUsage>> {
        let inventory = Inventory::fetch(&self.control).await?;
        let usage = |tier| {
            let (volumes, bytes) = inventory.usage(tier);
            Some(TierUsage { tier, config: inventory.config(tier)?, volumes: volumes as u64, bytes })
        };
        Ok(Tier::ALL.into_iter().filter_map(usage).collect())
    }

    /// Returns the tier of a volume, or `None` if its pool belongs to no tier.
    ///
    /// # Errors
    ///
    /// Fails if the volume is not found.
    pub async fn volume_tier(&self, name: &str) -> Result<Option<Tier>> {
        let (inventory, volume) = self.locate(name).await?;
        Ok(inventory.placement(&volume).0)
    }

    /// Moves a volume to a tier, and waits until it is there. A cold volume is recalled.
    ///
    /// A volume stays online between the hot and the warm tier. To go cold, it must be detached and have no clones.
    ///
    /// ```no_run
    /// # async fn example(cluster: client::Cluster) -> client::Result<()> {
    /// use client::backup::tiers::Tier;
    ///
    /// cluster.move_to_tier("survey-2019", Tier::Cold).await?;
    /// cluster.move_to_tier("survey-2019", Tier::Hot).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if the volume is not found or cannot go cold, if the tier has not been set up or is full, and like
    /// [`Cluster::move_volume`] or [`Cluster::run_task`].
    pub async fn move_to_tier(&self, name: &str, tier: Tier) -> Result<()> {
        let (inventory, volume) = self.locate(name).await?;
        let (current, bytes) = inventory.placement(&volume);
        let refuse = |cause| {
            let message = format!("cannot move volume {name}: {cause}");
            refusal(ErrorCode::TIER_UNAVAILABLE, message, "blockctl tier list")
        };
        let config = match inventory.config(tier).filter(|_| current == Some(tier)) {
            Some(config) => config,
            None => inventory.admit(tier, bytes).map_err(refuse)?,
        };
        let has_cold_copy =
            inventory.cold_copy(&volume).is_some_and(|cold| cold.state != ColdState::Recalled);
        let work = match tier {
            Tier::Cold => TierWork::Archive { volume: name.into(), rule: None },
            _ if has_cold_copy => TierWork::Recall { volume: name.into(), tier: Some(tier), abandon: false },
            Tier::Hot | Tier::Warm => {
                // Otherwise a rule could move the volume back within the hour.
                Commit::new()
                    .put(&volume.id.to_string(), &AgeReset(records::now_ms()))
                    .send(&self.control)
                    .await?;
                let job = self.move_volume(name, Destination::new().with_pool(&config.location)).await?;
                let text = format!("Moving volume {name} to the {tier} tier (pool {})", config.location);
                Commit::new().event("LifecycleMoved", &text).send(&self.control).await?;
                let Some(job) = job else { return Ok(()) };
                return self.wait_for_job(job).await;
            }
        };
        self.run_task(Work::Tier(work)).await.map(drop)
    }

    async fn locate(&self, name: &str) -> Result<(Inventory, v1::VolumeSummary)> {
        loop {
            let inventory = Inventory::fetch(&self.control).await?;
            if let Some(volume) = inventory.volumes.iter().find(|volume| volume.name == name).cloned() {
                return Ok((inventory, volume));
            }
            // This returns metad's own refusal, unless the volume has just been created.
            if self.volume(name).await?.name != name {
                return Err(Error::InvalidArgument(format!("{name:?} is not the name of a volume")));
            }
        }
    }

    /// Creates or replaces a lifecycle rule. Its `changed_ms` is set to the current time, so the daemons first apply
    /// it an hour later. [`Cluster::plan_lifecycle`] shows what it would do.
    ///
    /// # Errors
    ///
    /// Fails if the name, the selector or the combination of the conditions is invalid.
    pub async fn set_lifecycle_rule(&self, name: &str, rule: Rule) -> Result<()> {
        check_name(name)?;
        rule.validate().map_err(|problem| Error::InvalidArgument(problem.into()))?;
        rule.selector.as_deref().map(str::parse::<Selector>).transpose()?;
        let text = format!("Set lifecycle rule {name}: {} if {}", rule.action, rule.conditions().join(", "));
        let commit = Commit::new().put(name, &Rule { changed_ms: records::now_ms(), ..rule });
        Ok(commit.event("LifecycleRuleSet", &text).send(&self.control).await.map(drop)?)
    }

    /// Returns the lifecycle rules by name.
    ///
    /// # Errors
    ///
    /// Fails only for the reasons that [all methods](Cluster#errors) share.
    pub async fn list_lifecycle_rules(&self) -> Result<BTreeMap<String, Rule>> {
        Ok(by_name(records::list(&self.control).await?))
    }

    /// Deletes a lifecycle rule. The volumes that it has moved stay where they are.
    ///
    /// # Errors
    ///
    /// Fails if the rule is not found.
    pub async fn delete_lifecycle_rule(&self, name: &str) -> Result<()> {
        if records::get::<Rule>(&self.control, name).await?.is_none() {
            let message = format!("lifecycle rule {name} does not exist");
            return Err(refusal(ErrorCode::NOT_FOUND, message, "blockctl lifecycle rule list").into());
        }
        let commit = Commit::new()
            .delete::<Rule>(name)
            .event("LifecycleRuleDeleted", &format!("Deleted lifecycle rule {name}"));
        Ok(commit.send(&self.control).await.map(drop)?)
    }

    /// Returns what the enabled rules would do now, or what the rule `only` would do even if it is disabled. Nothing
    /// is changed.
    ///
    /// # Errors
    ///
    /// Fails only for the reasons that [all methods](Cluster#errors) share.
    pub async fn plan_lifecycle(&self, only: Option<&str>) -> Result<Vec<Step>> {
        Ok(tiers::plan(&self.control, only, records::now_ms()).await?)
    }

    /// Applies the enabled rules now. The moves that this starts continue in the background, and
    /// [`Cluster::watch_lifecycle_events`] reports them and any step that fails.
    ///
    /// # Errors
    ///
    /// Fails like [`Cluster::run_task`].
    pub async fn run_lifecycle(&self) -> Result<Task> {
        self.run_task(Work::Tier(TierWork::Lifecycle)).await
    }
}
