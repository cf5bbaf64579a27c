//! The response cache, which makes retried requests idempotent.
//!
//! The first response to each request ID is stored in the replicated state and returned for every duplicate.
//! Refusals are cached too, because a refused request must not take effect when a delayed duplicate arrives.
//! A client that wants a new attempt uses a new request ID. The oldest entries are evicted first.

use crate::core::calls::scope::redact_refusal;
use crate::core::commands::answer::{AdminResponse, Response};
use crate::core::commands::command::Command;
use crate::state::MetaState;
use crate::stored::cached_response::Response as Cached;
use crate::stored::{CachedAttach, CachedResponse};
use errors::Failure;
use proto::RequestId;
use proto::control::{MetaRefusal, MetaResponse};

/// The capacity of the cache.
pub(crate) const CACHED_RESPONSES_MAX: usize = 10_000;

impl MetaState {
    /// Returns the response to a request that was already applied. A duplicate attach is refused if its
    /// session has ended since.
    pub fn cached_response(&self, request: RequestId) -> Option<Response> {
        let Some(cached) = &self.responses.get(&request)?.response else {
            return Some(Response::Admin(Ok(AdminResponse::Done)));
        };
        Some(match cached {
            Cached::Result(result) => Response::Admin(Ok(AdminResponse::Message(result.clone()))),
            Cached::Refusal(detail) => Response::Admin(Err(Failure::from(detail.clone()).into())),
            Cached::Node(response) => Response::Node(response.clone()),
            Cached::Internal(has_changed) => Response::Internal(*has_changed),
            Cached::Attached(CachedAttach { branch, epoch, clean }) => {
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

    pub(crate) fn cache_response(&mut self, command: &Command, response: &Response) {
        let Some(request) = command.request else { return };
        let response = match response {
            Response::Admin(Ok(AdminResponse::Message(result))) => Some(Cached::Result(result.clone())),
            Response::Admin(Ok(_)) => None,
            Response::Admin(Err(refusal)) if command.op.is_replanned_after(refusal) => return,
            Response::Admin(Err(refusal)) => {
                // Only the text is stored, in which the names of other projects can no longer be found.
                let mut refusal = refusal.clone();
                redact_refusal(
                    command.caller.as_ref().and_then(|caller| caller.project.as_deref()),
                    &mut refusal,
                );
                Some(Cached::Refusal(refusal.failure().into()))
            }
            Response::Node(MetaResponse::Attached(a)) => {
                Some(Cached::Attached(CachedAttach { branch: a.branch, epoch: a.epoch, clean: a.clean }))
            }
            Response::Node(response) => Some(Cached::Node(response.clone())),
            Response::Internal(has_changed) => Some(Cached::Internal(*has_changed)),
        };
        self.header.last_cached_response += 1;
        let number = self.header.last_cached_response;
        self.responses.insert(request, CachedResponse { number, response });
        self.index.responses.insert(number, request);
        while self.index.responses.len() > CACHED_RESPONSES_MAX {
            if let Some((_, old)) = self.index.responses.pop_first() {
                self.responses.remove(&old);
            }
        }
    }
}
