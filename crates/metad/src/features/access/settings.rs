//! The calls that manage the API tokens.

use crate::access::roster::Roster;
use crate::features::access::revocation::Revoked;
use crate::rpc::execute::ClusterRpc;
use crate::rpc::routes::Routes;
use cluster::stored::{ApiToken, ApiTokenCreate, ApiTokenRevoke};
use grpc::v1;
use os::wall_ms;
use schema::access::TokenHash;
use schema::roles::Rights;
use schema::rpc;
use tonic::Status;

pub(super) fn register(routes: &mut Routes) {
    routes.unary(rpc::CreateApiToken, create_token);
    routes.unary(rpc::ListApiTokens, list_tokens);
    routes.unary(rpc::RevokeApiToken, revoke_token);
    routes.unary(rpc::CheckApiToken, look_up_token);
}

pub fn convert((name, token): (&String, &ApiToken)) -> v1::ApiToken {
    let ApiToken { ref rights, created_ms, expires_ms, .. } = *token;
    let user = token.owner.clone().unwrap_or_default();
    v1::ApiToken {
        name: name.clone(),
        role: rights.to_string(),
        created_ms,
        expires_ms,
        user,
        not_in_force: Vec::new(),
    }
}

/// Looks up the digest of a token, or the stamp of a login.
pub fn check_token(roster: &Roster, hash: &[u8]) -> v1::CheckApiTokenResponse {
    let token = match roster.login(hash) {
        Some((user, rights)) => {
            Some(v1::ApiToken { user: user.clone(), role: rights.to_string(), ..Default::default() })
        }
        None => roster.access.valid_api_token(hash, wall_ms()).map(convert),
    };
    v1::CheckApiTokenResponse { token }
}

async fn create_token(metad: ClusterRpc, request: v1::CreateApiTokenRequest) -> Result<v1::ApiToken, Status> {
    let v1::CreateApiTokenRequest { name, role, hash, ttl_ms, replace, request_id, user } = request;
    let rights = role.parse().ok().filter(Rights::may_log_in);
    let rights =
        rights.ok_or_else(|| Status::invalid_argument("the role must be admin, operator or viewer"))?;
    if hash.len() != size_of::<TokenHash>() {
        return Err(Status::invalid_argument("the hash must be 32 bytes long"));
    }
    let owner = Some(user).filter(|user| !user.is_empty());
    let op = ApiTokenCreate { name: name.clone(), hash, rights, ttl_ms, replace, owner };
    let replaces = replace && metad.members.issuer.roster().await?.access.api_tokens().contains_key(&name);
    metad.members.issuer.apply(&request_id, op).await?;
    let roster = metad.driver.roster();
    let created = roster.access.api_tokens().get_key_value(&name).map(convert);
    let mut created = created
        .ok_or_else(|| Status::not_found(format!("token {name} was revoked while it was being created")))?;
    if replaces {
        created.not_in_force = Revoked::Credential.unreached(&metad.members).await?;
    }
    Ok(created)
}

async fn list_tokens(metad: ClusterRpc, _: v1::ListApiTokensRequest) -> Result<v1::ApiTokens, Status> {
    let roster = metad.members.issuer.roster().await?;
    Ok(v1::ApiTokens { tokens: roster.access.api_tokens().iter().map(convert).collect() })
}

async fn revoke_token(metad: ClusterRpc, request: v1::RevokeApiTokenRequest) -> Result<v1::Done, Status> {
    let v1::RevokeApiTokenRequest { name, request_id } = request;
    metad.members.issuer.apply(&request_id, ApiTokenRevoke { name }).await?;
    Revoked::Credential.confirm(&metad.members).await
}

async fn look_up_token(
    metad: ClusterRpc,
    request: v1::CheckApiTokenRequest,
) -> Result<v1::CheckApiTokenResponse, Status> {
    metad.leadership.check()?;
    Ok(check_token(&metad.driver.roster(), &request.hash))
}
