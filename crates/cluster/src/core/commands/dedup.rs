//! The response cache, which makes retried requests idempotent.
//!
//! The first response to each request ID is stored in the replicated state and returned for every duplicate.
//! Refusals are cached too, because a refused request must not take effect when a delayed duplicate arrives.
//! A client that wants a new attempt uses a new request ID. The oldest entries are evicted first.

use crate::core::commands::answer::Response;
use crate::core::tables::Key;
use crate::state::MetaState;
use proto::control::{MetaRefusal, MetaResponse};
use proto::{BranchId, Epoch, RequestId};
use serde::{Deserialize, Serialize};

/// The capacity of the cache.
pub(crate) const CACHED_RESPONSES_MAX: usize = 10_000;

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct CachedResponse {
    /// Sequence number that determines the order of eviction.
    pub(crate) number: u64,
    pub(crate) response: StoredResponse,
}

/// The stored form of a response. An attach response can be megabytes long, so only the parts that cannot be
/// recomputed are stored.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) enum StoredResponse {
    Plain(Response),
    Attached { branch: BranchId, epoch: Epoch, clean: bool },
}

impl MetaState {
    /// Returns the response to a request that was already applied. A duplicate attach is refused if its
    /// session has ended since.
    pub fn cached_response(&self, request: RequestId) -> Option<Response> {
        Some(match &self.responses.get(&request)?.response {
            StoredResponse::Plain(response) => response.clone(),
            StoredResponse::Attached { branch, epoch, clean } => {
                Response::Node(match self.branches.get(branch) {
                    None => MetaResponse::Refused(MetaRefusal::NoSuchVolume),
                    Some(b) if b.epoch == *epoch && b.session.is_some() => MetaResponse::Attached(Box::new(
                        self.attached(*branch, *clean).expect("the branch exists"),
                    )),
                    Some(b) => MetaResponse::Refused(MetaRefusal::OldEpoch { epoch: b.epoch }),
                })
            }
        })
    }

    pub(crate) fn cache_response(&mut self, request: RequestId, response: &Response) {
        let response = match response {
            Response::Node(MetaResponse::Attached(a)) => {
                StoredResponse::Attached { branch: a.branch, epoch: a.epoch, clean: a.clean }
            }
            other => StoredResponse::Plain(other.clone()),
        };
        self.header.last_cached_response += 1;
        let number = self.header.last_cached_response;
        self.responses.insert(request, CachedResponse { number, response });
        self.index.responses.insert(number, request);
        self.mark_dirty(Key::CachedResponse(request));
        while self.index.responses.len() > CACHED_RESPONSES_MAX {
            if let Some((_, old)) = self.index.responses.pop_first() {
                self.responses.remove(&old);
                self.mark_dirty(Key::CachedResponse(old));
            }
        }
    }
}
