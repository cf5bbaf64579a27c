//! The calls that manage the API tokens and the webhook.

use crate::access::refuse;
use crate::access::roster::Roster;
use crate::rpc::convert::refused;
use crate::rpc::members::Members;
use crate::rpc::{dry_run, internal};
use api::v1;
use meta::access::AccessOp;
use meta::access::login::{LoginOp, UserChange};
use meta::access::web::{ApiToken, WebOp, WebhookUrl};
use platform::locked;
use platform::wall_ms;
use proto::ErrorCode;
use proto::error::Failure;
use proto::exit;
use tenancy::roles::Rights;
use tonic::Status;
use web::monitor::webhook;

fn convert(roster: &Roster, (name, token): (&String, &ApiToken)) -> v1::ApiToken {
    let ApiToken { ref rights, created_ms, expires_ms, hash } = *token;
    let user = roster.logins.owners.get(&hash).cloned().unwrap_or_default();
    v1::ApiToken { name: name.clone(), role: rights.to_string(), created_ms, expires_ms, user }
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

pub async fn create_token(
    members: &Members,
    request: v1::CreateApiTokenRequest,
) -> Result<v1::ApiToken, Status> {
    let v1::CreateApiTokenRequest { name, role, hash, ttl_ms, replace, request_id, user } = request;
    let rights = role.parse().ok().filter(Rights::may_log_in);
    let rights =
        rights.ok_or_else(|| Status::invalid_argument("the role must be admin, operator or viewer"))?;
    let hash = hash.try_into().map_err(|_| Status::invalid_argument("the hash must be 32 bytes long"))?;
    let op = if user.is_empty() {
        WebOp::TokenCreate { name: name.clone(), hash, rights, ttl_ms, replace }
    } else {
        meta::validate::check_name(&name).map_err(|refusal| refused(&refusal))?;
        let change = UserChange::CreateToken { name: name.clone(), hash, rights, ttl_ms, replace };
        WebOp::Login(Box::new(LoginOp::User(user, change)))
    };
    members.issuer.apply(&request_id, AccessOp::Web(op)).await?;
    let roster = members.driver.roster();
    let created = roster.web.tokens.get_key_value(&name).map(|token| convert(&roster, token));
    created.ok_or_else(|| Status::not_found(format!("token {name} was revoked while it was being created")))
}

pub async fn list_tokens(members: &Members) -> Result<v1::ApiTokens, Status> {
    let roster = members.issuer.roster().await?;
    Ok(v1::ApiTokens { tokens: roster.web.tokens.iter().map(|token| convert(&roster, token)).collect() })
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
