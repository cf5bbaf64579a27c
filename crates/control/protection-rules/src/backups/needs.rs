//! The things that every node needs, and the nodes that lack them.

use crate::backups::state::BackupTables;
use schema::rows::{BackupPolicy, DaemonStatus, Need, ReadCache, RepositoryConfig};
use schema::v1::ErrorDetail;
use std::collections::BTreeMap;

impl BackupTables {
    /// Returns what every node needs, with the version of the newest row that names it.
    #[must_use]
    pub fn needs(&self) -> BTreeMap<Need, u64> {
        let mut needs = BTreeMap::<Need, u64>::new();
        for (name, config) in self.named::<RepositoryConfig>() {
            if config.connected || !config.id.is_empty() {
                needs.insert(Need::repository(name), self.version::<RepositoryConfig>(name));
            }
        }
        for (name, policy) in self.named::<BackupPolicy>() {
            let hooks = policy.hooks.iter().flat_map(|hooks| [&hooks.freeze, &hooks.thaw]);
            for hook in hooks.chain(policy.drills.iter().map(|drills| &drills.command)).flatten() {
                let version = needs.entry(Need::hook(hook)).or_default();
                *version = self.version::<BackupPolicy>(name).max(*version);
            }
        }
        if let Some(cache) = self.find::<ReadCache>("").filter(|cache| cache.config.max_bytes > 0) {
            let version = self.version::<ReadCache>("");
            needs.extend(cache.config.redis_hosts.iter().map(|host| (Need::redis(host), version)));
        }
        needs
    }

    /// Returns the nodes on which the latest check of `need` has failed, and why.
    #[must_use]
    pub fn lacking(&self, need: &Need) -> Vec<(&str, &ErrorDetail)> {
        self.named::<DaemonStatus>()
            .filter(|(_, daemon)| !daemon.stopped)
            .filter_map(|(node, daemon)| {
                Some((node, daemon.checks.iter().find(|check| check.need == *need)?.failure.as_ref()?))
            })
            .collect()
    }
}
