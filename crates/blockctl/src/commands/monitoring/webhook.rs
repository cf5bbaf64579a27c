//! `blockctl webhook`: the URL to which changes of the cluster's health are posted.
//!
//! The path of such a URL is often a secret, so no output contains it.

use crate::prelude::*;

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// Set the URL to which changes of the cluster's health are posted.
    ///
    /// The cluster has one webhook, so this replaces an earlier one. The host of every metad must be able to reach
    /// the URL.
    #[command(after_help = examples!("webhook set https://chat.example.com/hooks/abc", "webhook set -"))]
    Set {
        /// An http or https URL, or `-` to read it from standard input, which keeps it out of the shell's history.
        url: String,
    },
    /// Show the webhook's server, and whether the latest delivery failed.
    ///
    /// The rest of the URL is often a secret, so it is not shown. A script can compare its SHA-256 digest.
    #[command(after_help = examples!("webhook show"))]
    Show,
    /// Make the leader post a test message to the webhook.
    #[command(after_help = examples!("webhook test"))]
    Test,
    /// Stop posting changes of the cluster's health.
    #[command(visible_alias = "rm", after_help = examples!("webhook remove"))]
    Remove,
}

impl Command {
    pub async fn run(self, context: &Context) -> Result<Output> {
        match self {
            Command::Set { url } => set(context, url).await,
            Command::Show => {
                let webhook = fetch(&context.control()?).await?;
                Ok(Output::new("webhook.show/1", json::of(&webhook), to_text(&webhook)))
            }
            Command::Test => {
                let change = context.change("post a test message to the webhook")?;
                let request = v1::ShowWebhookRequest { test: true };
                let Some(webhook) = change.send(request, Rpc::show_webhook).await? else {
                    return Ok(change.preview());
                };
                let text = format!("Posted a test message to {}", webhook.origin);
                Ok(Output::new("webhook.test/1", json::of(&webhook), text))
            }
            Command::Remove => {
                let change = context.change("remove the webhook")?;
                let request = v1::SetWebhookRequest { url: String::new(), request_id: request_id() };
                change.send(request, Rpc::set_webhook).await?;
                Ok(change.done("webhook.remove/1", "Removed the webhook".into()))
            }
        }
    }
}

async fn set(context: &Context, url: String) -> Result<Output> {
    let url = if url == "-" { read_line("standard input")? } else { url };
    // metad would take an empty URL, as from an unset shell variable, for a removal.
    if url.trim().is_empty() {
        let fix = "give an http or https URL, or run: blockctl webhook remove";
        return Err(Failure::usage("the URL of the webhook is empty", fix));
    }
    let change = context.change("set the webhook")?;
    let request = v1::SetWebhookRequest { url: url.trim().into(), request_id: request_id() };
    if change.send(request, Rpc::set_webhook).await?.is_none() {
        return Ok(change.preview());
    }
    let webhook = fetch(change.control()).await?;
    let text =
        format!("Set the webhook to a URL at {}\nTo try it, run: blockctl webhook test", webhook.origin);
    Ok(Output::new("webhook.set/1", json::of(&webhook), text))
}

async fn fetch(control: &Control) -> Result<v1::Webhook> {
    Ok(control.call(v1::ShowWebhookRequest { test: false }, Rpc::show_webhook).await?)
}

fn to_text(webhook: &v1::Webhook) -> String {
    if webhook.origin.is_empty() {
        return "No webhook is set. To set one, run: blockctl webhook set URL".into();
    }
    let error = if webhook.last_error.is_empty() { "none" } else { &webhook.last_error };
    details(&[
        ("Server", webhook.origin.clone()),
        ("URL SHA-256", webhook.url_sha256.clone()),
        ("Last error", error.into()),
    ])
}
