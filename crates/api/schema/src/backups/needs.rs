//! The things that every node needs, and the nodes that lack them.

use crate::backups::{DaemonStatus, Need, Policy, Records, RepositoryConfig};
use crate::tiers::cache::Settings;
use errors::Failure;
use std::collections::BTreeMap;

impl Records {
    /// Returns what every node needs, with the version of the newest record that names it.
    #[must_use]
    pub fn needs(&self) -> BTreeMap<Need, u64> {
        let mut needs = BTreeMap::<Need, u64>::new();
        for (name, config) in self.named::<RepositoryConfig>() {
            if config.connected || !config.id.is_empty() {
                needs.insert(Need::Repository(name.into()), self.version::<RepositoryConfig>(name));
            }
        }
        for (name, policy) in self.named::<Policy>() {
            let hooks = policy.hooks.iter().flat_map(|hooks| [&hooks.freeze, &hooks.thaw]);
            for hook in hooks.chain(policy.drills.iter().map(|drills| &drills.command)).flatten() {
                let version = needs.entry(Need::Hook(hook.clone())).or_default();
                *version = self.version::<Policy>(name).max(*version);
            }
        }
        if let Some(cache) = self.find::<Settings>("").filter(|cache| cache.max_bytes > 0) {
            let version = self.version::<Settings>("");
            needs.extend(cache.redis_hosts.iter().map(|host| (Need::Redis(host.clone()), version)));
        }
        needs
    }

    /// Returns the nodes on which the latest check of `need` has failed, and why.
    #[must_use]
    pub fn lacking(&self, need: &Need) -> Vec<(&str, &Failure)> {
        self.named::<DaemonStatus>()
            .filter(|(_, daemon)| !daemon.stopped)
            .filter_map(|(node, daemon)| {
                Some((node, daemon.checks.iter().find(|check| check.need == *need)?.failure.as_ref()?))
            })
            .collect()
    }
}
