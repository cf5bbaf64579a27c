//! The leader's calls for logins and their settings. [`dashboard::login`] has the cryptography.

use crate::access::roster::Roster;
use crate::access::{gate, refuse};
use crate::features::access::revocation::Revoked;
use crate::rpc::convert::refused;
use crate::rpc::execute::ClusterRpc;
use crate::rpc::internal;
use crate::rpc::members::Members;
use crate::rpc::routes::Routes;
use cluster::exports::access::INVITATION_TTL_MS;
use cluster::stored::{
    CertificateSet, InvitationAccept, PasswordLogin, PasswordSet, ProviderLogin, ProviderSet, TotpSet,
    UserDelete, UserInvite, UserRoleSet,
};
use cluster::{Identity, Op};
use dashboard::login::site::Installed;
use dashboard::login::{in_background, oidc, random, random_text, totp};
use errors::ErrorCode;
use grpc::error::refusal;
use grpc::pki::Fingerprint;
use grpc::v1::{self, Done};
use os::wall_ms;
use prost::Message;
use schema::access::AccessRefusal;
use schema::access::login::Stamp;
use schema::roles::Rights;
use schema::rows::credential::Method;
use schema::rows::{Account, GroupRights, HttpsCertificate, Inviter, Provider, Totp};
use schema::rpc;
use tonic::Status;

/// The size limit of a provider's settings or of a certificate, in bytes. Every dashboard keeps a copy of both.
const SETTINGS_MAX: usize = 32 << 10;

pub(super) fn register(routes: &mut Routes) {
    routes.unary(rpc::InviteUser, invite);
    routes.unary(rpc::SetUser, set_user);
    routes.unary(rpc::LogIn, log_in);
    routes.unary(rpc::LogInWithOidc, log_in_with_oidc);
    routes.unary(rpc::ShowAccount, show_account);
    routes.unary(rpc::SetPassword, set_password);
    routes.unary(rpc::OfferTotp, offer_totp);
    routes.unary(rpc::SetTotp, set_totp);
    routes.unary(rpc::SetOidc, set_oidc);
    routes.unary(rpc::SetHttpsCertificate, set_certificate);
    routes.unary(rpc::ShowLoginSettings, show_settings);
    routes.unary(rpc::ReadSite, read_site);
}

async fn apply(members: &Members, id: &[u8], op: Op) -> Result<Done, Status> {
    members.issuer.apply(id, op).await?;
    Ok(Done {})
}

/// Like [`apply`], for a change that ends sessions or reduces their rights.
async fn revoke(members: &Members, id: &[u8], op: Op) -> Result<Done, Status> {
    apply(members, id, op).await?;
    Revoked::Credential.confirm(members).await
}

fn invalid(cause: &str) -> Status {
    refuse(
        ErrorCode::INVALID_LOGIN_SETTING,
        ["invalid setting for the login", cause, "see docs/guides/users.md"],
    )
}

fn login_rights(role: &str) -> Result<Rights, Status> {
    role.parse()
        .ok()
        .filter(Rights::may_log_in)
        .ok_or_else(|| invalid("the role must be admin, operator or viewer"))
}

/// Identifies the caller, by its name if it is a user.
fn inviter() -> Inviter {
    match gate::caller().map(|caller| caller.identity) {
        Some(Identity::User(name)) => Inviter { user: Some(name), token: None },
        _ => Inviter { user: None, token: gate::credential().map(Vec::from) },
    }
}

async fn invite(metad: ClusterRpc, request: v1::InviteUserRequest) -> Result<v1::Invitation, Status> {
    let v1::InviteUserRequest { name, role, reset } = request;
    cluster::core::commands::validate::check_name(&name).map_err(|refusal| refused(&refusal))?;
    let rights = if role.is_empty() { None } else { Some(login_rights(&role)?) };
    if rights.is_none() && !metad.members.issuer.roster().await?.access.users().contains_key(&name) {
        let text = [&format!("User {name} not found"), "a new user needs a role", "add --role"];
        return Err(refuse(ErrorCode::NOT_FOUND, text));
    }
    let secret = random_text();
    // Browsers do not send a fragment, so the secret reaches no proxy's log.
    let path = format!("/#user={name}&invitation={secret}");
    let op = UserInvite {
        user: name,
        rights,
        hash: Fingerprint::of(secret.as_bytes()).0.to_vec(),
        stamp: random().to_vec(),
        reset,
        inviter: inviter(),
    };
    let expires_ms = wall_ms() + INVITATION_TTL_MS;
    apply(&metad.members, &[], op.into()).await?;
    let url = if metad.members.web_url.is_empty() {
        String::new()
    } else {
        format!("{}{path}", metad.members.web_url)
    };
    let not_in_force = if reset { Revoked::Credential.unreached(&metad.members).await? } else { Vec::new() };
    Ok(v1::Invitation { path, url, expires_ms, not_in_force })
}

async fn set_user(metad: ClusterRpc, request: v1::SetUserRequest) -> Result<Done, Status> {
    let rights = request.role.parse::<Rights>().map_err(invalid)?;
    let old =
        metad.members.issuer.roster().await?.access.users().get(&request.name).map(|user| user.role.clone());
    let is_promotion = old.is_some_and(|old| old != rights && rights.cover(&old));
    let op = Op::from(UserRoleSet { user: request.name, rights });
    if is_promotion {
        apply(&metad.members, &request.request_id, op).await
    } else {
        revoke(&metad.members, &request.request_id, op).await
    }
}

/// Commits a verified login in the name of its user.
async fn commit_login(
    members: &Members,
    name: &str,
    address: &str,
    op: Op,
    stamp: Stamp,
) -> Result<v1::LoginStamp, Status> {
    gate::attributed_to(name, address, apply(members, &[], op)).await?;
    Ok(v1::LoginStamp { stamp: stamp.to_vec() })
}

async fn log_in(metad: ClusterRpc, request: v1::LogInRequest) -> Result<v1::LoginStamp, Status> {
    // Anyone can get this far, and must not be able to cause Raft traffic. The command checks again.
    metad.leadership.check()?;
    let roster = metad.driver.roster();
    let v1::LogInRequest { name, password, invitation, address, .. } = request.clone();
    let account = roster.access.accounts().get(&name).cloned();
    if invitation.is_empty() {
        let (stamp, step) = metad.members.issuer.verifier.verify(account, request).await.map_err(refusal)?;
        let op =
            PasswordLogin { user: name.clone(), stamp: stamp.to_vec(), step, address: Some(address.clone()) };
        return commit_login(&metad.members, &name, &address, op.into(), stamp).await;
    }
    let invitation = Fingerprint::of(invitation.as_bytes()).0;
    let account = account.filter(|_| roster.access.is_invited(&name, &invitation, wall_ms(), 0));
    let stamp = account.as_ref().and_then(Account::valid_stamp);
    let stamp = stamp.ok_or_else(|| refusal(AccessRefusal::BadInvitation.failure()))?;
    let password = metad.members.issuer.verifier.hash(password).await.map_err(refusal)?;
    let op = InvitationAccept {
        user: name.clone(),
        invitation: invitation.to_vec(),
        password,
        address: Some(address.clone()),
    };
    commit_login(&metad.members, &name, &address, op.into(), stamp).await
}

/// Returns a valid, unused name. People can often choose their name at the provider, so it never selects an existing user.
fn free_name(roster: &Roster, wanted: &str) -> String {
    let safe = wanted.replace(|c: char| !c.is_ascii_alphanumeric() && !"-.".contains(c), "_");
    let base = format!("{:.64}", safe.trim_start_matches(['-', '.']));
    let base = if base.is_empty() { "user".to_owned() } else { base };
    let mut names =
        std::iter::once(base.clone()).chain((2..u32::MAX).map(|number| format!("{base}-{number}")));
    names.find(|name| !roster.access.users().contains_key(name)).expect("there are more names than users")
}

async fn log_in_with_oidc(
    metad: ClusterRpc,
    request: v1::LogInWithOidcRequest,
) -> Result<v1::LoginStamp, Status> {
    let v1::LogInWithOidcRequest { subject, name, groups, revision, address } = request;
    let roster = metad.members.issuer.roster().await?;
    let site = roster.access.site();
    let provider = site.provider.as_ref().filter(|_| site.revision == revision);
    let provider = provider.ok_or_else(|| refusal(AccessRefusal::ProviderChanged.failure()))?;
    let known = roster.access.of_subject(&subject).cloned();
    let Some(rights) = provider.rights_of(&groups).cloned() else {
        // The person has left the groups, so the open sessions end too.
        if let Some(name) = known {
            metad.members.issuer.apply(&[], UserDelete { name }).await?;
        }
        let cause = format!(
            "no group of {name:.64} is mapped to a role; the provider lists [{:.200}]",
            groups.join(", ")
        );
        let fix = "ask an administrator to add you to a group that has a role";
        return Err(refuse(ErrorCode::NO_MAPPED_ROLE, ["you have no role in this cluster", &cause, fix]));
    };
    let name = known.unwrap_or_else(|| free_name(&roster, &name));
    // The old stamp must not return if the user is deleted before the command is applied.
    let new = random();
    let stamp = roster.access.accounts().get(&name).and_then(Account::valid_stamp).unwrap_or(new);
    let op = ProviderLogin { user: name.clone(), subject, rights, revision, stamp: new.to_vec() };
    commit_login(&metad.members, &name, &address, op.into(), stamp).await
}

/// Returns the name and the stamp of the caller, which must have logged in with a password.
async fn own_account(members: &Members) -> Result<(String, Stamp), Status> {
    let roster = members.issuer.roster().await?;
    let own = gate::credential().and_then(|stamp| Some((roster.access.stamped(&stamp)?.clone(), stamp)));
    own.filter(|(name, _)| matches!(roster.access.login_method(name), Some(Method::Password(_)))).ok_or_else(
        || {
            let cause = "it uses a token, a certificate or single sign-on";
            let text = [
                "the caller has not logged in with a password",
                cause,
                "log in to the dashboard with a password",
            ];
            refuse(ErrorCode::WRONG_KIND_OF_USER, text)
        },
    )
}

async fn show_account(metad: ClusterRpc, _: v1::LoginQuery) -> Result<v1::User, Status> {
    let (name, _) = own_account(&metad.members).await?;
    let own = metad.members.issuer.list_users().await?.users.into_iter().find(|user| user.name == name);
    own.ok_or_else(|| refusal(AccessRefusal::NoUser { name }.failure()))
}

async fn set_password(metad: ClusterRpc, request: v1::SetPasswordRequest) -> Result<Done, Status> {
    let (name, stamp) = own_account(&metad.members).await?;
    metad.members.issuer.verifier.count_change(&name).await.map_err(refusal)?;
    let password = metad.members.issuer.verifier.hash(request.password).await.map_err(refusal)?;
    let op = PasswordSet { user: name, stamp: stamp.to_vec(), password, next: random().to_vec() };
    revoke(&metad.members, &[], op.into()).await
}

async fn offer_totp(metad: ClusterRpc, _: v1::LoginQuery) -> Result<v1::TotpOffer, Status> {
    let (name, _) = own_account(&metad.members).await?;
    in_background(move || totp::offer(&name)).await.map_err(refusal)
}

async fn set_totp(metad: ClusterRpc, request: v1::SetTotpRequest) -> Result<Done, Status> {
    let (name, stamp) = own_account(&metad.members).await?;
    let totp = match totp::step_of(&request.secret, &request.code, wall_ms()) {
        Some(last_step) => Some(Totp { secret: request.secret, last_step }),
        None if request.secret.is_empty() => None,
        None => {
            let cause =
                "it is mistyped, or the clocks of the app and of the cluster differ by more than 30 seconds";
            return Err(refuse(
                ErrorCode::LOGIN_FAILED,
                ["the code is wrong", cause, "enter the app's current code"],
            ));
        }
    };
    metad.members.issuer.verifier.count_change(&name).await.map_err(refusal)?;
    let op = TotpSet { user: name, stamp: stamp.to_vec(), totp, next: random().to_vec() };
    revoke(&metad.members, &[], op.into()).await
}

fn parse_provider(
    settings: v1::OidcProvider,
    secret: Option<String>,
    old: Option<&Provider>,
) -> Result<Provider, Status> {
    let v1::OidcProvider { issuer, client_id, roles: entries, groups_claim, ca_pem } = settings;
    if !issuer.starts_with("https://") || client_id.is_empty() || entries.is_empty() {
        return Err(invalid(
            "a provider needs an issuer that starts with https://, a client ID and a group with a role",
        ));
    }
    let mut roles = Vec::new();
    for entry in &entries {
        // The name of an LDAP group contains equal signs.
        let parts = entry.rsplit_once('=').filter(|(group, _)| !group.is_empty());
        let (group, role) = parts.ok_or_else(|| invalid(&format!("\"{entry:.80}\" is not GROUP=ROLE")))?;
        roles.push(GroupRights { group: group.into(), rights: login_rights(role)? });
    }
    let kept = old
        .filter(|old| old.issuer == issuer && old.client_id == client_id)
        .map(|old| old.client_secret.clone());
    let client_secret = secret.or(kept).unwrap_or_default();
    let groups_claim = if groups_claim.is_empty() { "groups".into() } else { groups_claim };
    Ok(Provider { issuer, client_id, client_secret, ca_pem, groups_claim, roles })
}

fn check_size(request: &impl Message) -> Result<(), Status> {
    if request.encoded_len() > SETTINGS_MAX { Err(invalid("it is larger than 32 KiB")) } else { Ok(()) }
}

async fn set_oidc(metad: ClusterRpc, request: v1::SetOidcRequest) -> Result<Done, Status> {
    check_size(&request)?;
    let v1::SetOidcRequest { provider, client_secret, remove, request_id } = request;
    if remove {
        return revoke(&metad.members, &request_id, ProviderSet { provider: None }.into()).await;
    }
    let roster = metad.members.issuer.roster().await?;
    let provider =
        parse_provider(provider.unwrap_or_default(), client_secret, roster.access.site().provider.as_ref())?;
    let checked = in_background(move || oidc::check(&provider).map(|()| provider)).await.map_err(refusal)?;
    let op = Op::from(ProviderSet { provider: Some(checked.map_err(refusal)?) });
    match roster.access.site().provider {
        Some(_) => revoke(&metad.members, &request_id, op).await,
        None => apply(&metad.members, &request_id, op).await,
    }
}

async fn set_certificate(metad: ClusterRpc, request: v1::SetHttpsCertificateRequest) -> Result<Done, Status> {
    check_size(&request)?;
    let v1::SetHttpsCertificateRequest { chain_pem, key_pem, remove, request_id } = request;
    if remove {
        return apply(&metad.members, &request_id, CertificateSet { certificate: None }.into()).await;
    }
    let unusable = |cause: &str| {
        let fix = "give a current certificate with its chain, and its unencrypted key, both in PEM encoding";
        refuse(ErrorCode::INVALID_LOGIN_SETTING, ["cannot install the certificate", cause, fix])
    };
    let certificate = HttpsCertificate { chain_pem, key_pem };
    if Installed::parse(&certificate).map_err(|cause| unusable(&cause))?.expires_ms <= wall_ms() {
        return Err(unusable("it has expired"));
    }
    apply(&metad.members, &request_id, CertificateSet { certificate: Some(certificate) }.into()).await
}

async fn show_settings(metad: ClusterRpc, _: v1::LoginQuery) -> Result<v1::LoginSettings, Status> {
    let site = metad.members.issuer.roster().await?.access.site().clone();
    let installed = site.certificate.as_ref().map(Installed::parse).transpose().map_err(internal)?;
    Ok(v1::LoginSettings {
        provider: site.provider.map(|provider| {
            let roles = provider.role_texts();
            let Provider { issuer, client_id, ca_pem, groups_claim, .. } = provider;
            v1::OidcProvider { issuer, client_id, roles, groups_claim, ca_pem }
        }),
        certificate_expires_ms: installed.as_ref().map(|installed| installed.expires_ms),
        certificate_names: installed.map(|installed| installed.names).unwrap_or_default(),
    })
}

async fn read_site(metad: ClusterRpc, _: v1::LoginQuery) -> Result<v1::EncodedSite, Status> {
    metad.leadership.check()?;
    Ok(v1::EncodedSite { site: metad.driver.roster().access.site().encode_to_vec() })
}
