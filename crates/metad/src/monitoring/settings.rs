//! The calls that manage the API tokens and the webhook.

use crate::access::refuse;
use crate::access::roster::Roster;
use crate::rpc::members::Members;
use crate::rpc::{dry_run, internal};
use api::v1;
use meta::access::AccessOp;
use meta::access::web::{ApiToken, WebOp, WebhookUrl};
use platform::locked;
use platform::wall_ms;
use proto::ErrorCode;
use proto::error::Failure;
use proto::exit;
use tenancy::roles::{Rights, Role};
use tonic::Status;
use web::monitor::webhook;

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

pub async fn set_webhook(members: &Members, request: v1::SetWebhookRequest) -> Result<v1::Done, Status> {
    let url = Some(request.url).filter(|url| !url.is_empty());
    if let Some(Err(cause)) = url.as_deref().map(webhook::origin) {
        let fix = "give the whole URL, such as https://chat.example.com/hooks/abc";
        return Err(refuse(ErrorCode::INVALID_WEBHOOK, ["Invalid webhook URL", &cause, fix]));
    }
    let op = WebOp::WebhookSet { url: url.map(WebhookUrl) };
    members.issuer.apply(&request.request_id, AccessOp::Web(op)).await?;
    locked(&members.observer.webhook_error).clear();
    Ok(v1::Done {})
}

pub async fn show_webhook(members: &Members, test: bool) -> Result<v1::Webhook, Status> {
    let Some(WebhookUrl(url)) = members.issuer.roster().await?.web.webhook.clone() else {
        if !test {
            return Ok(v1::Webhook::default());
        }
        let failure =
            Failure::new(ErrorCode::WEBHOOK_FAILED, "Cannot test the webhook").with_exit(exit::PRECONDITION);
        return Err(api::error::refusal(failure.cause("no webhook is set").fix("blockctl webhook set URL")));
    };
    let origin = webhook::origin(&url).map_err(internal)?;
    if test {
        dry_run::stop()?;
        let status = members.observer.sample(members).await?.status.unwrap_or_default();
        let (url, message) =
            (url.clone(), webhook::test_message(&status.name, &members.host_name(), &status.checks));
        let post = move || platform::priority::at_normal_priority(|| webhook::post(&url, &message));
        let result = tokio::task::spawn_blocking(post).await.map_err(internal)?;
        *locked(&members.observer.webhook_error) = result.clone().err().unwrap_or_default();
        result.map_err(|cause| {
            let message = format!("The metad on {} cannot post to {origin}", members.host_name());
            refuse(
                ErrorCode::WEBHOOK_FAILED,
                [&message, &cause, "check the URL, and that every metad's host can reach it"],
            )
        })?;
    }
    let url_sha256 = api::pki::Fingerprint::of(url.as_bytes()).to_string();
    Ok(v1::Webhook { origin, url_sha256, last_error: locked(&members.observer.webhook_error).clone() })
}
