//! The calls that manage the API tokens.

use crate::access::roster::Roster;
use crate::features::access::revocation::Revoked;
use crate::rpc::convert::refused;
use crate::rpc::execute::ClusterRpc;
use crate::rpc::routes::Routes;
use api::v1;
use cluster::features::access::AccessOp;
use cluster::features::access::login::{LoginOp, UserChange};
use cluster::features::access::web::{ApiToken, WebOp};
use platform::wall_ms;
use schema::roles::Rights;
use schema::rpc;
use tonic::Status;

pub(super) fn register(routes: &mut Routes) {
    routes.unary(rpc::CreateApiToken, create_token);
    routes.unary(rpc::ListApiTokens, list_tokens);
    routes.unary(rpc::RevokeApiToken, revoke_token);
    routes.unary(rpc::CheckApiToken, look_up_token);
}

fn convert(roster: &Roster, (name, token): (&String, &ApiToken)) -> v1::ApiToken {
    let ApiToken { ref rights, created_ms, expires_ms, hash } = *token;
    let user = roster.logins.owners.get(&hash).cloned().unwrap_or_default();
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
        None => roster.web.valid_token(hash, wall_ms()).map(|token| convert(roster, token)),
    };
    v1::CheckApiTokenResponse { token }
}

async fn create_token(metad: ClusterRpc, request: v1::CreateApiTokenRequest) -> Result<v1::ApiToken, Status> {
    let v1::CreateApiTokenRequest { name, role, hash, ttl_ms, replace, request_id, user } = request;
    let rights = role.parse().ok().filter(Rights::may_log_in);
    let rights =
        rights.ok_or_else(|| Status::invalid_argument("the role must be admin, operator or viewer"))?;
    let hash = hash.try_into().map_err(|_| Status::invalid_argument("the hash must be 32 bytes long"))?;
    let op = if user.is_empty() {
        WebOp::TokenCreate { name: name.clone(), hash, rights, ttl_ms, replace }
    } else {
        cluster::core::commands::validate::check_name(&name).map_err(|refusal| refused(&refusal))?;
        let change = UserChange::CreateToken { name: name.clone(), hash, rights, ttl_ms, replace };
        WebOp::Login(Box::new(LoginOp::User(user, change)))
    };
    let replaces = replace && metad.members.issuer.roster().await?.web.tokens.contains_key(&name);
    metad.members.issuer.apply(&request_id, AccessOp::Web(op)).await?;
    let roster = metad.driver.roster();
    let created = roster.web.tokens.get_key_value(&name).map(|token| convert(&roster, token));
    let mut created = created
        .ok_or_else(|| Status::not_found(format!("token {name} was revoked while it was being created")))?;
    if replaces {
        created.not_in_force = Revoked::Credential.unreached(&metad.members).await?;
    }
    Ok(created)
}

async fn list_tokens(metad: ClusterRpc, _: v1::ListApiTokensRequest) -> Result<v1::ApiTokens, Status> {
    let roster = metad.members.issuer.roster().await?;
    Ok(v1::ApiTokens { tokens: roster.web.tokens.iter().map(|token| convert(&roster, token)).collect() })
}

async fn revoke_token(metad: ClusterRpc, request: v1::RevokeApiTokenRequest) -> Result<v1::Done, Status> {
    let v1::RevokeApiTokenRequest { name, request_id } = request;
    metad.members.issuer.apply(&request_id, AccessOp::Web(WebOp::TokenRevoke { name })).await?;
    Revoked::Credential.confirm(&metad.members).await
}

async fn look_up_token(
    metad: ClusterRpc,
    request: v1::CheckApiTokenRequest,
) -> Result<v1::CheckApiTokenResponse, Status> {
    metad.leadership.check()?;
    Ok(check_token(&metad.driver.roster(), &request.hash))
}
