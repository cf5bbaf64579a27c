//! The calls about the settings of the read caches.

use crate::features::backups::context::{Context, Result};
use crate::features::backups::plan::Plan;
use errors::{ErrorCode, Failure};
use schema::tiers::cache::{Secret, Settings};
use schema::v1::{self, EventKind};

fn current(cx: &Context) -> Settings {
    cx.records.value("").unwrap_or_default()
}

pub fn show_cache(cx: &Context, _: v1::ListRequest) -> Result<v1::CacheConfig> {
    Ok(current(cx).to_api())
}

pub fn set_cache<'a>(cx: &'a Context, request: v1::SetCacheRequest) -> Result<Plan<'a>> {
    let old = current(cx);
    let has_hosts = !request.redis_hosts.is_empty();
    let new = Settings {
        max_bytes: request.max_bytes.unwrap_or(old.max_bytes),
        max_entries: request.max_entries.unwrap_or(old.max_entries),
        ttl_ms: request.ttl_ms.unwrap_or(old.ttl_ms),
        compress: request.compress.unwrap_or(old.compress),
        read_ahead_bytes: request.read_ahead_bytes.unwrap_or(old.read_ahead_bytes),
        redis_hosts: if request.no_redis || has_hosts { request.redis_hosts } else { old.redis_hosts },
        generation: old.generation,
    };
    if (request.no_redis && has_hosts) || (request.redis_password.is_some() && new.redis_hosts.is_empty()) {
        let failure =
            Failure::new(ErrorCode::INVALID_CACHE_SETTINGS, "The settings of the read cache are not valid");
        return Err(failure
            .cause("they configure Redis, but leave it off")
            .fix("blockctl cache set --help")
            .into());
    }
    let plan = Plan::new(cx)
        .put("", &new)
        .report(EventKind::CacheConfigured, "Changed the settings of the read caches".into());
    if new.redis_hosts.is_empty() {
        return Ok(plan.delete::<Secret>(""));
    }
    let old = cx.records.value("").unwrap_or(Secret::new(cx.inputs.random));
    Ok(plan.put("", &Secret { redis_password: request.redis_password.unwrap_or(old.redis_password), ..old }))
}

pub fn clear_cache<'a>(cx: &'a Context, _: v1::ActionRequest) -> Result<Plan<'a>> {
    let mut settings = current(cx);
    settings.clear();
    Ok(Plan::new(cx)
        .put("", &settings)
        .report(EventKind::CacheCleared, "The read caches will be empty in a few seconds".into()))
}
