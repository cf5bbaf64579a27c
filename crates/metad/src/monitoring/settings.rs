//! The calls that manage the API tokens.

use crate::access::roster::Roster;
use crate::rpc::members::Members;
use api::v1;
use meta::access::AccessOp;
use meta::access::web::{ApiToken, WebOp};
use platform::wall_ms;
use tenancy::roles::{Rights, Role};
use tonic::Status;

fn convert((name, token): (&String, &ApiToken)) -> v1::ApiToken {
    let ApiToken { ref rights, created_ms, expires_ms, .. } = *token;
    v1::ApiToken { name: name.clone(), role: rights.to_string(), created_ms, expires_ms }
}

pub fn check_token(roster: &Roster, hash: &[u8]) -> v1::CheckApiTokenResponse {
    v1::CheckApiTokenResponse { token: roster.web.valid_token(hash, wall_ms()).map(convert) }
}

pub async fn create_token(
    members: &Members,
    request: v1::CreateApiTokenRequest,
) -> Result<v1::ApiToken, Status> {
    let v1::CreateApiTokenRequest { name, role, hash, ttl_ms, replace, request_id } = request;
    let is_for_tokens = |rights: &Rights| matches!(rights.role, Role::Admin | Role::Operator | Role::Viewer);
    let rights = role.parse().ok().filter(is_for_tokens);
    let rights =
        rights.ok_or_else(|| Status::invalid_argument("the role must be admin, operator or viewer"))?;
    let hash = hash.try_into().map_err(|_| Status::invalid_argument("the hash must be 32 bytes long"))?;
    let op = WebOp::TokenCreate { name: name.clone(), hash, rights, ttl_ms, replace };
    members.issuer.apply(&request_id, AccessOp::Web(op)).await?;
    let created = members.driver.roster().web.tokens.get_key_value(&name).map(convert);
    created.ok_or_else(|| Status::not_found(format!("token {name} was revoked while it was being created")))
}

pub async fn list_tokens(members: &Members) -> Result<v1::ApiTokens, Status> {
    Ok(v1::ApiTokens { tokens: members.issuer.roster().await?.web.tokens.iter().map(convert).collect() })
}
