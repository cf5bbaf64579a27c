//! `blockctl token`: the tokens for the dashboard, the HTTP API and the metrics pages.

use crate::commands::user::{confirm_leaving_project, describe_role, join_role, warn_if_not_in_force};
use crate::prelude::*;

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    Create(Create),
    /// List the API tokens, without their secrets.
    #[command(visible_alias = "ls", after_help = examples!("token list"))]
    List,
    /// Revoke an API token, and end the dashboard sessions that were opened with it.
    #[command(visible_alias = "rm", after_help = examples!("token revoke prometheus"))]
    Revoke {
        /// Name of the token.
        name: String,
    },
}

impl Command {
    pub async fn run(self, context: &Context) -> Result<Output> {
        match self {
            Command::Create(args) => args.run(context).await,
            Command::List => list(context).await,
            Command::Revoke { name } => {
                let change = context.change(&format!("revoke token {name}"))?;
                let request = v1::RevokeApiTokenRequest { name: name.clone(), request_id: request_id() };
                change.send(request, Rpc::revoke_api_token).await?;
                Ok(change.done("token.revoke/1", format!("Revoked token {name}")))
            }
        }
    }
}

/// Create an API token, and print its secret.
///
/// The secret is generated here and is shown only once, because the cluster stores only its digest. Nothing else is
/// written to standard output. To let a host join the cluster, use `host add` instead.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "token create ann --role admin --ttl 90d",
    "token create ci --role operator --project lab",
    "token create prometheus > /etc/prometheus/blockd.token",
))]
pub struct Create {
    /// Name of the token. The event log shows it as the author of changes.
    name: String,
    /// The token's role: `viewer` (or `read-only`) reads and scrapes metrics, `operator` also manages volumes and
    /// snapshots, and `admin` does everything.
    #[arg(long, value_parser = ["admin", "operator", "viewer", "read-only"], default_value = "viewer")]
    role: String,
    /// Confine the role to the volumes of this project. Such a token works with the HTTP API, but not with the dashboard
    /// or the metrics pages.
    #[arg(long, value_name = "PROJECT")]
    project: Option<String>,
    /// The user with whom the token ends, and whose role it cannot exceed [default: none]
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Time after which the token expires [default: never]
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    ttl: Option<Duration>,
    /// Revoke an existing token of this name. The new token does not inherit its role, user or expiry.
    #[arg(long)]
    replace: bool,
}

impl Create {
    async fn run(self, context: &Context) -> Result<Output> {
        let Create { name, role, project, user, ttl, replace } = self;
        let role = join_role(&role, project.as_deref())?;
        let change = context.change(&format!("create token {name} with role {}", describe_role(&role)))?;
        if replace {
            let tokens =
                change.control().call(v1::ListApiTokensRequest {}, Rpc::list_api_tokens).await?.tokens;
            if let Some(old) = tokens.iter().find(|token| token.name == name) {
                confirm_leaving_project(context, &format!("token {name}"), &old.role, &role)?;
            }
        }
        let user = user.unwrap_or_default();
        let secret = grpc::pki::generate_api_token();
        let hash = grpc::pki::api_token_hash(&secret).expect("a generated token is well-formed").0.to_vec();
        let ttl_ms = ttl.map(values::millis);
        let request =
            v1::CreateApiTokenRequest { name, role, hash, ttl_ms, replace, user, request_id: request_id() };
        let Some(token) = change.send(request, Rpc::create_api_token).await? else {
            return Ok(change.preview());
        };
        warn_if_not_in_force(&token.not_in_force);
        if context.format == Format::Table {
            let until = token.expires_ms.map(|expires| format!(", valid until {}", format_date(expires)));
            let name = &token.name;
            let role = describe_role(&token.role);
            let until = until.unwrap_or_default();
            eprintln!("Created token {name} with role {role}{until}. Its secret cannot be shown again.");
        }
        let mut json = json::of(&token);
        json["token"] = secret.as_str().into();
        Ok(Output::new("token.create/2", json, secret))
    }
}

async fn list(context: &Context) -> Result<Output> {
    let tokens = context.control()?.call(v1::ListApiTokensRequest {}, Rpc::list_api_tokens).await?.tokens;
    let json = json::of(&v1::ApiTokens { tokens: tokens.clone() });
    let rows = tokens.into_iter().map(|token| {
        let expires = token.expires_ms.map_or_else(|| "never".into(), format_date);
        let expires = expires + &text_if(token.expires_ms.is_some_and(|ms| ms <= now_ms()), " (expired)");
        [token.name, describe_role(&token.role), format_date(token.created_ms), expires]
    });
    Ok(Output::new("token.list/2", json, table(&["NAME", "ROLE", "CREATED", "EXPIRES"], rows)))
}
