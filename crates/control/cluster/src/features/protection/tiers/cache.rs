//! The calls about the settings of the read caches.

use super::Leader;
use crate::core::calls::call::{Call, Reply, Result};
use crate::features::protection::backups::context::BackupContext;
use crate::features::protection::backups::transaction::Transaction;
use crate::registry::Context;
use errors::{ErrorCode, Failure};
use schema::rows::{ReadCache, ReadCacheSecret};
use schema::v1::{self, EventKind};

fn current(cx: &BackupContext) -> ReadCache {
    cx.tables.value("").unwrap_or_else(ReadCache::initial)
}

pub fn show_cache(cx: &BackupContext, _: v1::ListRequest) -> Result<v1::CacheConfig> {
    Ok(current(cx).config)
}

pub fn set_cache(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::SetCacheRequest,
) -> Result<Reply<v1::Accepted>> {
    let cx = &BackupContext::new(cx.core, cx.state, Some(call));
    plan_settings(cx, request, call.inputs.random)?.into_reply()
}

/// `new_key` encrypts the entries in Redis, unless they already have a key.
fn plan_settings<'a>(
    cx: &'a BackupContext,
    request: v1::SetCacheRequest,
    new_key: [u8; 32],
) -> Result<Transaction<'a>> {
    let ReadCache { config: old, generation } = current(cx);
    let has_hosts = !request.redis_hosts.is_empty();
    let new = v1::CacheConfig {
        max_bytes: request.max_bytes.unwrap_or(old.max_bytes),
        max_entries: request.max_entries.unwrap_or(old.max_entries),
        ttl_ms: request.ttl_ms.unwrap_or(old.ttl_ms),
        compress: request.compress.unwrap_or(old.compress),
        read_ahead_bytes: request.read_ahead_bytes.unwrap_or(old.read_ahead_bytes),
        redis_hosts: if request.no_redis || has_hosts { request.redis_hosts } else { old.redis_hosts },
    };
    let uses_redis = !new.redis_hosts.is_empty();
    if (request.no_redis && has_hosts) || (request.redis_password.is_some() && !uses_redis) {
        let failure =
            Failure::new(ErrorCode::INVALID_CACHE_SETTINGS, "The settings of the read cache are not valid");
        return Err(failure
            .cause("they configure Redis, but leave it off")
            .fix("blockctl cache set --help")
            .into());
    }
    let transaction = Transaction::new(cx)
        .put("", &ReadCache { config: new, generation })
        .report(EventKind::CacheConfigured, "Changed the settings of the read caches".into());
    if !uses_redis {
        return Ok(transaction.delete::<ReadCacheSecret>(""));
    }
    let old = cx.tables.value("").unwrap_or(ReadCacheSecret::new(new_key));
    Ok(transaction.put(
        "",
        &ReadCacheSecret { redis_password: request.redis_password.unwrap_or(old.redis_password), ..old },
    ))
}

pub fn clear_cache<'a>(cx: &'a BackupContext, _: v1::ActionRequest) -> Result<Transaction<'a>> {
    let mut settings = current(cx);
    settings.clear();
    Ok(Transaction::new(cx)
        .put("", &settings)
        .report(EventKind::CacheCleared, "The read caches will be empty in a few seconds".into()))
}
