//! `blockctl dashboard`.

use crate::commands::cache::read_password;
use crate::prelude::*;

/// How long to wait for the leader's list of dashboards. The command works without it.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for one metad's own description, which it gives without any I/O.
const METAD_TIMEOUT: Duration = Duration::from_secs(2);

const LOGIN: &str = "\
To log in, invite yourself:     blockctl user invite NAME --role admin
To avoid the certificate warning, install a certificate of your own:
                                blockctl dashboard set --certificate fullchain.pem --key privkey.pem";

/// Show the addresses of the web dashboard, and how to log in.
///
/// Every metadata server serves the dashboard. Without a quorum, only the metadata server that responds to this command is listed.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("dashboard", "dashboard --ca > blockd-ca.pem"))]
#[command(args_conflicts_with_subcommands = true)]
pub struct Dashboard {
    #[command(subcommand)]
    command: Option<Command>,
    /// Print only the certificate of the cluster's authority, in PEM encoding. Prometheus and scripts can verify
    /// the cluster with it. Never add it to a browser, to which any host could then impersonate any website.
    #[arg(long)]
    ca: bool,
}

#[derive(clap::Subcommand, Debug)]
enum Command {
    /// Install an HTTPS certificate, or set up single sign-on with OpenID Connect. Without options, show both.
    #[command(after_help = examples!(
        "dashboard set --certificate fullchain.pem --key privkey.pem",
        "dashboard set --oidc https://id.example.com --client-id blockd --group it=admin",
    ))]
    Set(Box<Set>),
}

#[derive(clap::Args, Debug)]
struct Set {
    /// Certificate and chain in PEM encoding. Every host serves it to the clients that use one of its names.
    #[arg(long, value_name = "FILE", requires = "key")]
    certificate: Option<PathBuf>,
    /// The certificate's private key in PEM encoding.
    #[arg(long, value_name = "FILE", requires = "certificate")]
    key: Option<PathBuf>,
    /// Remove the installed certificate.
    #[arg(long, conflicts_with_all = ["certificate", "key"])]
    no_certificate: bool,
    /// Issuer URL of the provider. The options below replace the earlier ones, and its users must log in again.
    #[arg(long, value_name = "URL", requires_all = ["client_id", "group"])]
    oidc: Option<String>,
    /// The cluster's client ID at the provider.
    #[arg(long, value_name = "ID", requires = "oidc")]
    client_id: Option<String>,
    /// File with the client's secret, or - for standard input [default: this client's present secret, or none]
    #[arg(long, value_name = "FILE", requires = "oidc")]
    client_secret_file: Option<PathBuf>,
    /// Give a group a role, such as `it=admin` or `dev=operator:lab`. Repeatable; the first match applies.
    #[arg(long, value_name = "GROUP=ROLE", requires = "oidc")]
    group: Vec<String>,
    /// The claim that lists a user's groups [default: groups]
    #[arg(long, value_name = "NAME", requires = "oidc")]
    groups_claim: Option<String>,
    /// Authority of the provider's certificate in PEM encoding [default: the system's authorities]
    #[arg(long, value_name = "FILE", requires = "oidc")]
    oidc_ca: Option<PathBuf>,
    /// Switch single sign-on off, and delete its users.
    #[arg(long, conflicts_with = "oidc")]
    no_oidc: bool,
}

impl Set {
    async fn run(self, context: &Context) -> Result<Output> {
        let read = |file: &Option<PathBuf>| match file {
            Some(file) => std::fs::read_to_string(file).map_err(|error| Failure::io(file.display(), &error)),
            None => Ok(String::new()),
        };
        let change = context.change("change the dashboard's settings")?;
        if self.certificate.is_some() || self.no_certificate {
            let request = v1::SetHttpsCertificateRequest {
                chain_pem: read(&self.certificate)?,
                key_pem: read(&self.key)?,
                remove: self.no_certificate,
                request_id: request_id(),
            };
            change.send(request, Rpc::set_https_certificate).await?;
        }
        if self.oidc.is_some() || self.no_oidc {
            let provider = Some(v1::OidcProvider {
                issuer: self.oidc.unwrap_or_default(),
                client_id: self.client_id.unwrap_or_default(),
                roles: self.group,
                groups_claim: self.groups_claim.unwrap_or_default(),
                ca_pem: read(&self.oidc_ca)?,
            });
            let client_secret = self.client_secret_file.as_deref().map(read_password).transpose()?;
            let request = v1::SetOidcRequest {
                provider,
                client_secret,
                remove: self.no_oidc,
                request_id: request_id(),
            };
            change.send(request, Rpc::set_oidc).await?;
        }
        let settings = change.control().call(v1::LoginQuery {}, Rpc::show_login_settings).await?;
        Ok(change.report(Output::new("dashboard.set/1", json::of(&settings), settings.to_string())))
    }
}

impl Dashboard {
    pub async fn run(self, context: &Context) -> Result<Output> {
        if let Some(Command::Set(args)) = self.command {
            return args.run(context).await;
        }
        let control = context.control()?.with_attempt_timeout(METAD_TIMEOUT);
        let own = control.call(v1::MetadRequest::default(), Rpc::metad).await?;
        if self.ca {
            if own.authorities_pem.is_empty() {
                return Err(unavailable(&own, "cannot get the cluster's certificate authority"));
            }
            return Ok(Output::new(
                "dashboard.ca/1",
                json!({"ca_pem": own.authorities_pem}),
                own.authorities_pem,
            ));
        }
        let sample = control.with_timeout(LEADER_TIMEOUT).call(v1::SampleRequest {}, Rpc::sample).await.ok();
        let has_leader = sample.is_some();
        let sites = sites(&own, sample.unwrap_or_default().metads);
        if sites.is_empty() {
            return Err(unavailable(&own, "no reachable metadata server serves the dashboard"));
        }
        let urls = Vec::from_iter(sites.iter().map(|site| &site.dashboard));
        let json = json!({"urls": urls, "ca_pem": own.authorities_pem});
        let rows = sites.into_iter().map(|site| {
            [site.dashboard, site.metad.unwrap_or_default().name, if site.up { "up" } else { "down" }.into()]
        });
        let note = text_if(
            !has_leader,
            "\nNo leader responds, so other addresses may be missing, and users cannot be invited.",
        );
        let text = format!("{}\n{note}\n{LOGIN}", table(&["URL", "HOST", "STATE"], rows));
        Ok(Output::new("dashboard/1", json, text))
    }
}

/// Returns the metads that serve a dashboard, those that are up first. `own` is the metad that has responded, whose
/// address the leader may not have learned yet.
fn sites(own: &v1::MetadInfo, mut metads: Vec<v1::MetadSample>) -> Vec<v1::MetadSample> {
    let listed = metads.iter().position(|site| site.metad.as_ref().is_some_and(|metad| metad.id == own.id));
    let index = listed.unwrap_or_else(|| {
        metads.push(v1::MetadSample::default());
        metads.len() - 1
    });
    metads[index].dashboard.clone_from(&own.dashboard);
    metads[index].up = true;
    metads.retain(|site| !site.dashboard.is_empty());
    metads.sort_by_key(|site| !site.up);
    metads
}

fn unavailable(own: &v1::MetadInfo, message: &str) -> Failure {
    let (cause, fix) = if own.cluster.is_empty() {
        (
            "the metadata server belongs to no cluster".into(),
            "run `blockctl cluster init` or `cluster join` first",
        )
    } else if own.authorities_pem.is_empty() {
        (
            format!("metadata server {} runs release {}, which has no dashboard", own.id, own.version),
            "upgrade the metadata servers",
        )
    } else {
        (
            format!("metadata server {} has `web_address = \"off\"`, or could not bind the port", own.id),
            "check `web_address` in metad.toml and the metadata server's log, then restart the metadata server",
        )
    };
    Failure::new(ErrorCode::NO_DASHBOARD, message).cause(cause).fix(fix)
}
