//! The handler of the call for snapshot quotas.

use crate::core::calls::call::{Call, Reply, Result};
use crate::core::calls::finish;
use crate::core::calls::lookup::find_volume;
use crate::features::protection::snapshots::Leader;
use crate::registry::{Context, Registry};
use crate::stored::{Quota, QuotaSet};
use schema::{rpc, v1};

pub(crate) fn register(registry: &mut Registry<Leader>) {
    registry.change(rpc::SetQuota, set_quota, finish::done);
}

fn set_quota(
    _: &mut Leader,
    cx: &mut Context,
    _: &Call,
    request: v1::SetQuotaRequest,
) -> Result<Reply<v1::Done>> {
    let volume = find_volume(cx.state, &request.name)?;
    let quota = request.snapshots.map(|max| Quota { max, manual_only: request.manual_only });
    Ok(Reply::propose(QuotaSet { volume, quota }))
}
