//! `blockctl alert`: the targets to which the cluster reports its problems.

use crate::commands::backup::access::read;
use crate::prelude::*;

/// The leader gives a mail server 45 seconds.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    Set(Set),
    /// List the targets without their secrets, and why deliveries fail.
    #[command(visible_alias = "ls", after_help = examples!("alert list"))]
    List,
    /// Send a test message to a target.
    #[command(after_help = examples!("alert test mail"))]
    Test {
        /// Name of the target.
        name: String,
    },
    /// Stop sending alerts to a target.
    #[command(visible_alias = "rm", after_help = examples!("alert remove mail"))]
    Remove {
        /// Name of the target.
        name: String,
    },
}

impl Command {
    pub async fn run(self, context: &Context) -> Result<Output> {
        match self {
            Command::Set(args) => args.run(context).await,
            Command::List => {
                let listed = context.control()?.call(v1::ListRequest {}, Rpc::list_alert_targets).await?;
                let text = columns!(for target in &listed.targets => {
                    "NAME" => target.name,
                    "KIND" => target.kind(),
                    "SERVER" => target.origin,
                    "TO" => target.to.join(", "),
                    "ERROR" => target.last_error,
                });
                Ok(Output::new("alert.list/1", json::of(&listed), text))
            }
            Command::Test { name } => {
                let change = context.change(&format!("send a test message to {name}"))?.patient(TEST_TIMEOUT);
                change
                    .send(v1::TestAlertTargetRequest { name: name.clone() }, Rpc::test_alert_target)
                    .await?;
                Ok(change.done("alert.test/1", format!("The server of {name} has accepted a test message")))
            }
            Command::Remove { name } => {
                let change = context.change(&format!("remove alert target {name}"))?;
                let request = v1::NameRequest { name: name.clone(), request_id: request_id() };
                change.send(request, Rpc::remove_alert_target).await?;
                Ok(change.done("alert.remove/1", format!("Removed alert target {name}")))
            }
        }
    }
}

/// Add a target for alerts, or replace all its settings.
///
/// The URL of a mail server is `smtp://HOST` (STARTTLS, port 587), `smtps://HOST` (TLS, port 465) or
/// `smtp+insecure://HOST` (no TLS, port 25), optionally with a port. The host of every metadata server must reach the server.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "alert set mail email smtp://mail.lan --from blockd@example.com --to ann@example.com",
    "alert set phone ntfy https://ntfy.example.com/storage",
    "alert set push gotify https://gotify.example.com --secret-file token",
    "alert set chat webhook https://chat.example.com/hooks/abc",
    "alert set alive heartbeat https://monitor.example.com/ping/abc",
))]
pub struct Set {
    /// Name of the target.
    name: String,
    /// `email`, `ntfy`, `gotify`, `webhook` for Slack and similar services, or `heartbeat` for a URL that is requested
    /// every minute while alerts can be sent.
    kind: v1::AlertKind,
    /// The URL, or `-` to read it from standard input, which keeps it out of the shell's history.
    url: String,
    /// Sender of the e-mail.
    #[arg(long, value_name = "ADDRESS")]
    from: Option<String>,
    /// Recipient of the e-mail. Repeat the option for several.
    #[arg(long, value_name = "ADDRESS")]
    to: Vec<String>,
    /// User at the mail server.
    #[arg(long, value_name = "NAME")]
    smtp_user: Option<String>,
    /// File with that user's password, or with the token for another kind of server.
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// File with the certificate of the server or of its authority, unless the hosts trust it.
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// HTTP proxy for any kind but e-mail, such as `http://proxy.lan:3128`.
    #[arg(long, value_name = "URL")]
    proxy: Option<String>,
}

impl Set {
    async fn run(self, context: &Context) -> Result<Output> {
        let name = self.name;
        let contents = |file: Option<PathBuf>| file.as_deref().map_or(Ok(String::new()), read);
        let request = v1::SetAlertTargetRequest {
            name: name.clone(),
            kind: self.kind.into(),
            url: if self.url == "-" { read_line("standard input")?.trim().into() } else { self.url },
            from: self.from.unwrap_or_default(),
            to: self.to,
            user: self.smtp_user.unwrap_or_default(),
            secret: contents(self.secret_file)?.trim_end_matches(['\r', '\n']).into(),
            ca_pem: contents(self.ca_file)?,
            proxy: self.proxy.unwrap_or_default(),
            request_id: request_id(),
        };
        let change = context.change(&format!("set alert target {name}"))?;
        change.send(request, Rpc::set_alert_target).await?;
        let text = format!("Set alert target {name}\nTo try it, run: blockctl alert test {name}");
        Ok(change.done("alert.set/1", text))
    }
}
