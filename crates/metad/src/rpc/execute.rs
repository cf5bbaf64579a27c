//! Executes an administrator's request on the leader.

use super::cluster::{ClusterRpc, refused};
use super::convert::request_id;
use super::dry_run;
use super::node::shutting_down;
use api::v1::Done;
use meta::keys::KeyRefusal;
use meta::{AdminRefusal, AdminRequest, AdminResponse};
use tonic::{Response, Status};

impl ClusterRpc {
    /// Confirms leadership, which makes the request linearizable, and executes it. `id` is the request id and
    /// may be empty. A dry run ends here, with a status, if the request would change something.
    pub(crate) async fn execute(
        &self,
        id: &[u8],
        mut request: AdminRequest,
    ) -> Result<AdminResponse, Status> {
        let id = request_id(id)?;
        self.leadership.confirm().await?;
        let send = |request| self.driver.handle_admin_request(dry_run::current(), id, request);
        let mut result = send(request.clone()).await.map_err(shutting_down)?;
        // Only the leader's service knows whether the class, the project or the source makes a new volume encrypted.
        if result == Some(Err(AdminRefusal::Keys(KeyRefusal::KeyNeeded))) {
            crate::keys::attach_new_key(&self.members, &mut request).await?;
            result = send(request).await.map_err(shutting_down)?;
        }
        match result {
            Some(Ok(AdminResponse::DryRunPassed)) => Err(api::dry_run::passed()),
            Some(response) => response.map_err(|refusal| refused(&refusal)),
            None => Err(self.leadership.check().err().unwrap_or_else(|| api::error::not_leader(None))),
        }
    }

    /// Executes a request whose response has no content.
    pub(crate) async fn perform(&self, id: &[u8], request: AdminRequest) -> Result<Response<Done>, Status> {
        self.execute(id, request).await?;
        Ok(Response::new(Done {}))
    }
}
