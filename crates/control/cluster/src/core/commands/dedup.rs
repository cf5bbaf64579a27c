//! The response cache, which makes retried requests idempotent.
//!
//! The first response to each request ID is stored in the replicated state and returned for every duplicate.
//! Refusals are cached too, because a refused request must not take effect when a delayed duplicate arrives.
//! A client that wants a new attempt uses a new request ID.
//!
//! The project with the most entries loses its oldest one first. Otherwise a flood of its requests could make another
//! caller's retry take effect twice. The callers outside all projects count as one.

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
        let row = self.responses.get(&request)?;
        Some(match &row.response {
            None => Response::Admin(Ok(AdminResponse::Done)),
            Some(Cached::Result(result)) => Response::Admin(Ok(AdminResponse::Message(result.clone()))),
            Some(Cached::Refusal(detail)) => Response::Admin(Err(Failure::from(detail.clone()).into())),
            Some(Cached::Node(response)) => Response::Node(response.clone()),
            Some(Cached::Internal(has_changed)) => Response::Internal(*has_changed),
            Some(Cached::Attached(attach)) => Response::Node(self.repeat_attach(attach)),
        })
    }

    /// Builds the response to a duplicate attach. The cache has only the epoch, or number, of the session that the
    /// first attach opened. A second session would fence that one.
    fn repeat_attach(&self, attach: &CachedAttach) -> MetaResponse {
        let CachedAttach { branch, epoch, clean } = *attach;
        let Some(row) = self.branches.get(&branch) else {
            return MetaResponse::Refused(MetaRefusal::NoSuchVolume);
        };
        if !row.has_session_in(epoch) {
            return MetaResponse::Refused(MetaRefusal::OldEpoch { epoch: row.epoch });
        }
        MetaResponse::Attached(Box::new(self.attached(branch, clean).expect("the branch exists")))
    }

    /// Stores the response to a command that has just been applied, if the command has a request ID.
    pub(crate) fn cache_response(&mut self, command: &Command, response: &Response) {
        let Some(request) = command.request else { return };
        let response = match response {
            Response::Admin(Ok(AdminResponse::Message(result))) => Some(Cached::Result(result.clone())),
            Response::Admin(Ok(_)) => None,
            // The leader will propose another command under the same request ID, which must then be applied.
            Response::Admin(Err(refusal)) if command.op.is_retried_after(refusal) => return,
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
        let project = command.caller.as_ref().and_then(|caller| caller.project.clone());
        self.store_response(request, project, response);
    }

    fn store_response(&mut self, request: RequestId, project: Option<String>, response: Option<Cached>) {
        self.header.last_cached_response += 1;
        let number = self.header.last_cached_response;
        self.index.responses.entry(project.clone()).or_default().insert(number, request);
        self.responses.insert(request, CachedResponse { number, project, response });
        if self.responses.len() > CACHED_RESPONSES_MAX {
            self.evict_response();
        }
    }

    /// Removes the oldest response of the project that has the most.
    fn evict_response(&mut self) {
        let Some(longest) = self.index.responses.values_mut().max_by_key(|requests| requests.len()) else {
            return;
        };
        let Some((_, oldest)) = longest.pop_first() else { return };
        self.responses.remove(&oldest);
        self.index.responses.retain(|_, requests| !requests.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_project_evicts_only_its_own_responses() {
        let mut state = MetaState::new();
        state.store_response(RequestId(0), None, None);
        state.store_response(RequestId(1), Some("prod".into()), None);
        for id in 2..=CACHED_RESPONSES_MAX {
            state.store_response(RequestId(id as u128), Some("ci".into()), None);
        }
        let cached = [0, 1, 2, 3].map(|id| state.cached_response(RequestId(id)).is_some());
        assert_eq!(cached, [true, true, false, true]);
    }
}
