//! The calls about the settings of the read caches.

use super::Leader;
use crate::core::calls::call::{Call, Reply, Result};
use crate::features::backups::context::BackupContext;
use crate::features::backups::plan::{Plan, commit_once};
use crate::registry::Context;
use errors::{ErrorCode, Failure};
use schema::tiers::cache::{Secret, Settings};
use schema::v1::{self, EventKind};

fn current(cx: &BackupContext) -> Settings {
    cx.records.value("").unwrap_or_default()
}

pub fn show_cache(cx: &BackupContext, _: v1::ListRequest) -> Result<v1::CacheConfig> {
    Ok(current(cx).to_api())
}

pub fn set_cache(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::SetCacheRequest,
) -> Result<Reply<v1::Accepted>> {
    commit_once(cx, call, |cx| plan_settings(cx, request, call.inputs.random))
}

/// `new_key` encrypts the entries in Redis, unless they already have a key.
fn plan_settings<'a>(
    cx: &'a BackupContext,
    request: v1::SetCacheRequest,
    new_key: [u8; 32],
) -> Result<Plan<'a>> {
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
    let old = cx.records.value("").unwrap_or(Secret::new(new_key));
    Ok(plan.put("", &Secret { redis_password: request.redis_password.unwrap_or(old.redis_password), ..old }))
}

pub fn clear_cache<'a>(cx: &'a BackupContext, _: v1::ActionRequest) -> Result<Plan<'a>> {
    let mut settings = current(cx);
    settings.clear();
    Ok(Plan::new(cx)
        .put("", &settings)
        .report(EventKind::CacheCleared, "The read caches will be empty in a few seconds".into()))
}
