//! The methods for tiers and lifecycle rules. See `docs/guides/lifecycle.md`.

use super::{Cluster, Result};
use crate::control::{Rpc, request_id};
use crate::v1::{self, TierLevel};

impl Cluster {
    /// Sets up a tier, or replaces its settings. No volume moves.
    ///
    /// `location` names its pool or repository, and `cost_per_gb` is the price of 10^9 bytes for one month.
    ///
    /// # Errors
    ///
    /// Fails if its pool or repository is not found, if another tier has that pool, or if the cost is negative.
    pub async fn set_tier(
        &self,
        tier: TierLevel,
        location: &str,
        max_bytes: Option<u64>,
        cost_per_gb: f64,
    ) -> Result<()> {
        let request = v1::SetTierRequest {
            tier: tier.into(),
            location: Some(location.into()),
            max_bytes: max_bytes.or(Some(0)),
            cost_per_gb: Some(cost_per_gb),
            request_id: request_id(),
        };
        Ok(self.control.call(request, Rpc::set_tier).await.map(drop)?)
    }

    /// Returns the tiers that have been set up, from hot to cold, with their contents.
    ///
    /// # Errors
    ///
    /// Fails only for the reasons that [all methods](Cluster#errors) share.
    pub async fn list_tiers(&self) -> Result<Vec<v1::Tier>> {
        Ok(self.control.call(v1::ListRequest {}, Rpc::list_tiers).await?.tiers)
    }

    /// Returns the tier of a volume, or `None` if its pool belongs to no tier.
    ///
    /// # Errors
    ///
    /// Fails if the volume is not found.
    pub async fn volume_tier(&self, name: &str) -> Result<Option<TierLevel>> {
        let request = v1::ListByVolumeRequest { volume: Some(name.into()) };
        let volumes = self.control.call(request, Rpc::list_volume_tiers).await?.volumes;
        Ok(volumes.iter().map(v1::VolumeTier::tier).find(|tier| *tier != TierLevel::Unspecified))
    }

    /// Moves a volume to a tier, and waits until it is there. A cold volume is recalled.
    ///
    /// A volume stays online between the hot and the warm tier. To go cold, it must be detached and have no clones.
    ///
    /// ```no_run
    /// # async fn example(cluster: client::Cluster) -> client::Result<()> {
    /// use client::v1::TierLevel;
    ///
    /// cluster.move_to_tier("survey-2019", TierLevel::Cold).await?;
    /// cluster.move_to_tier("survey-2019", TierLevel::Hot).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if the volume is not found or cannot go cold, if the tier has not been set up or is full, and like
    /// [`Cluster::move_volume`] or [`Cluster::wait_for_job`].
    pub async fn move_to_tier(&self, name: &str, tier: TierLevel) -> Result<()> {
        let request =
            v1::MoveToTierRequest { name: name.into(), tier: tier.into(), request_id: request_id() };
        self.finish(self.control.call(request, Rpc::move_to_tier).await?).await.map(drop)
    }

    /// Creates or replaces a lifecycle rule. It is first applied an hour later.
    /// [`Cluster::plan_lifecycle`] shows what it would do.
    ///
    /// # Errors
    ///
    /// Fails if the name, the selector or the combination of the conditions is invalid.
    pub async fn set_lifecycle_rule(&self, rule: v1::LifecycleRule) -> Result<()> {
        let request = v1::SetLifecycleRuleRequest { rule: Some(rule), request_id: request_id() };
        Ok(self.control.call(request, Rpc::set_lifecycle_rule).await.map(drop)?)
    }

    /// Returns the lifecycle rules by name.
    ///
    /// # Errors
    ///
    /// Fails only for the reasons that [all methods](Cluster#errors) share.
    pub async fn list_lifecycle_rules(&self) -> Result<Vec<v1::LifecycleRule>> {
        Ok(self.control.call(v1::ListRequest {}, Rpc::list_lifecycle_rules).await?.rules)
    }

    /// Deletes a lifecycle rule. The volumes that it has moved stay where they are.
    ///
    /// # Errors
    ///
    /// Fails if the rule is not found.
    pub async fn delete_lifecycle_rule(&self, name: &str) -> Result<()> {
        let request = v1::NameRequest { name: name.into(), request_id: request_id() };
        Ok(self.control.call(request, Rpc::delete_lifecycle_rule).await.map(drop)?)
    }

    /// Returns what the enabled rules would do now, or what the rule `only` would do even if it is disabled. Nothing
    /// is changed.
    ///
    /// # Errors
    ///
    /// Fails only for the reasons that [all methods](Cluster#errors) share.
    pub async fn plan_lifecycle(&self, only: Option<&str>) -> Result<Vec<v1::LifecycleStep>> {
        let request = v1::PlanLifecycleRequest { rule: only.map(String::from), later_ms: 0 };
        Ok(self.control.call(request, Rpc::plan_lifecycle).await?.steps)
    }

    /// Applies the enabled rules now. The moves that this starts continue in the background, and
    /// [`Cluster::watch_lifecycle_events`] reports them and any step that fails.
    ///
    /// # Errors
    ///
    /// Fails like [`Cluster::wait_for_job`].
    pub async fn run_lifecycle(&self) -> Result<v1::Job> {
        let request = v1::ActionRequest { request_id: request_id() };
        self.finish(self.control.call(request, Rpc::run_lifecycle).await?).await
    }
}
