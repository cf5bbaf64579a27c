//! `blockctl kit`: the one file with which a lost site can be recovered from its repositories.

mod restore;

use super::backup::access;
use super::{job, key};
use crate::prelude::*;
use import_export::check_creatable;
use key_wrapping::WrappingKeys;
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use std::io::IsTerminal;

/// The time that a busy leader may take to stretch the passphrase.
const SAVE_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// Write a recovery kit, and protect it with a passphrase.
    ///
    /// The kit has the addresses, credentials and keys of all repositories, and the wrapping keys of encrypted volumes.
    /// New volumes do not outdate it. The command asks for the passphrase, or reads a line from standard input.
    #[command(after_help = examples!("kit save blockd-kit.age"))]
    Save {
        /// File to create. It must not exist.
        file: PathBuf,
    },
    /// Check that a kit opens its repositories and is not outdated, without changing anything.
    ///
    /// This host reads the repositories, so the command needs no cluster. Exits with 1 if a check fails.
    #[command(after_help = examples!("kit verify blockd-kit.age"))]
    Verify {
        /// File that `kit save` wrote.
        file: PathBuf,
    },
    /// Add a kit's repositories to this cluster, and its wrapping keys to this host.
    ///
    /// If volumes were encrypted, run this on every host. The repositories are read-only until you declare the old site
    /// gone with `repository set NAME --take-over`. Exits with 1 if a part fails, and can be repeated.
    #[command(after_help = examples!("kit import blockd-kit.age"))]
    Import {
        /// File that `kit save` wrote.
        file: PathBuf,
    },
    Restore(restore::Restore),
}

impl Command {
    pub async fn run(self, context: &Context) -> Result<Output> {
        match self {
            Command::Save { file } => save(context, &file).await,
            Command::Verify { file } => Ok(verify(context, &read(&file)?).await),
            Command::Import { file } => Ok(import(context, &read(&file)?).await),
            Command::Restore(restore) => restore.run(context).await,
        }
    }
}

/// Reads a line from standard input. At a terminal, it prompts and hides the input.
fn ask(prompt: &str) -> Result<String> {
    let failed = |error: rustix::io::Errno| Failure::io("the terminal", &std::io::Error::from(error));
    let stdin = std::io::stdin();
    let original = tcgetattr(&stdin).ok();
    if let Some(mut hidden) = original.clone() {
        hidden.local_modes.remove(LocalModes::ECHO);
        hidden.local_modes.insert(LocalModes::ECHONL);
        tcsetattr(&stdin, OptionalActions::Now, &hidden).map_err(failed)?;
        eprint!("{prompt}: ");
    }
    let line = read_line("the passphrase");
    if let Some(original) = original {
        tcsetattr(&stdin, OptionalActions::Now, &original).map_err(failed)?;
    }
    Ok(line?.trim_end_matches(['\r', '\n']).to_owned())
}

/// Asks for the passphrase of a kit, and decrypts the kit in this process.
pub fn read(path: &Path) -> Result<v1::KitContents> {
    let file = std::fs::read(path).map_err(|error| Failure::io(path.display(), &error))?;
    recovery_kit::open(&file, &ask("Passphrase of the kit")?)
}

async fn save(context: &Context, path: &Path) -> Result<Output> {
    let file = path.display().to_string();
    if path.exists() {
        return Err(Failure::new(ErrorCode::FILE_EXISTS, format!("{file} already exists"))
            .cause("an older kit may hold the only copy of a key")
            .fix("choose another path"));
    }
    check_creatable(path).map_err(|error| Failure::io(&file, &error))?;
    let change = context.change(&format!("save a recovery kit to {file}"))?;
    let mut confirmation = v1::ConfirmKitRequest { request_id: request_id(), ..Default::default() };
    if !context.dry_run {
        let passphrase = ask("New passphrase")?;
        recovery_kit::check_passphrase(&passphrase)?;
        if std::io::stdin().is_terminal() && ask("Repeat it")? != passphrase {
            return Err(Failure::usage("the two passphrases differ", "run the command again"));
        }
        let control = change.control().patient(SAVE_TIMEOUT);
        let kit = control.call(v1::SaveKitRequest { passphrase }, Rpc::save_kit).await?;
        key::write_new(path, kit.text.as_bytes()).map_err(|error| Failure::io(&file, &error))?;
        confirmation.parts = kit.parts;
    }
    change.send(confirmation, Rpc::confirm_kit).await?;
    let text = format!("Saved the recovery kit to {file}\nKeep it and its passphrase at another site");
    Ok(change.report(Output::new("kit.save/1", json!({"file": file}), text)))
}

/// Lists the result of each part of a kit. One unreachable repository must not hide the others.
fn report(schema: &str, kit: &v1::KitContents, results: Vec<(String, Result<String>)>) -> Output {
    let is_ok = results.iter().all(|(_, result)| result.is_ok());
    let mut lines = vec![format!("Kit of cluster {}, saved {}", kit.cluster_name, format_date(kit.saved_ms))];
    let mut parts = Vec::new();
    for (part, result) in results {
        let ok = result.is_ok();
        let text = result.unwrap_or_else(|failure| {
            let fix = text_if(!failure.fix.is_empty(), format!("\n  Fix: {}", failure.fix));
            format!("FAILED: {}{fix}", failure.summary())
        });
        lines.push(format!("{part}: {text}"));
        parts.push(json!({"part": part, "ok": ok, "text": text}));
    }
    if kit.wrapping_keys.len() > kit.wrapping_secrets.len() {
        lines.push("The kit does not contain the wrapping keys that are in Vault".into());
    }
    let json = json!({"cluster": kit.cluster, "saved_ms": kit.saved_ms, "parts": parts});
    Output::new(schema, json, lines.join("\n")).fail_unless(is_ok)
}

async fn verify(context: &Context, kit: &v1::KitContents) -> Output {
    let mut results = Vec::new();
    for entry in &kit.repositories {
        results.push((format!("Repository {}", entry.name), verify_repository(kit, entry).await));
    }
    results.push(("Up to date".into(), compare(context, kit).await));
    report("kit.verify/1", kit, results)
}

async fn verify_repository(kit: &v1::KitContents, entry: &v1::KitRepository) -> Result<String> {
    let opened = access::open(entry.access.clone().unwrap_or_default()).await?;
    let (backups, unreadable) = repository::cluster::entries(&opened, None).await?;
    if !unreadable.is_empty() {
        let message = format!("the kit opens it, but these backups are damaged: {}", list(&unreadable));
        return Err(Failure::new(ErrorCode::BACKUP_DAMAGED, message).fix("blockctl backup verify"));
    }
    let amount = count(backups.iter().filter(|backup| !backup.is_metadata).count(), "backup");
    let newest = backups.iter().rfind(|backup| backup.is_metadata && backup.cluster_id == kit.cluster);
    let Some(metadata) = newest else { return Ok(format!("opened, with {amount} and no metadata yet")) };
    let sealed = opened.read_blob(&metadata.id).await?;
    repository::metadata::unseal(&repository::Key::new(&kit.metadata_key)?, &sealed)?;
    Ok(format!("opened, with {amount} and the metadata of {}", format_date(metadata.taken_ms)))
}

/// Asks the kit's cluster, if it still exists, whether the kit is outdated.
async fn compare(context: &Context, kit: &v1::KitContents) -> Result<String> {
    let unknown = || Ok("not checked, because the cluster that saved the kit was not reached".to_owned());
    let Ok(control) = context.control() else { return unknown() };
    let status = control.call(v1::StatusRequest {}, Rpc::status).await;
    if !status.is_ok_and(|status| hex::encode(status.cluster) == kit.cluster) {
        return unknown();
    }
    let request = v1::CompareKitRequest { parts: kit.parts.clone() };
    let lacking = control.call(request, Rpc::compare_kit).await?.lacking;
    if lacking.is_empty() {
        return Ok("yes".into());
    }
    Err(Failure::usage(format!("the kit is outdated for {}", list(&lacking)), "blockctl kit save FILE"))
}

async fn import(context: &Context, kit: &v1::KitContents) -> Output {
    let mut results = Vec::new();
    if !kit.wrapping_secrets.is_empty() {
        results.push(("Wrapping keys".to_owned(), install_keys(context, &kit.wrapping_secrets)));
    }
    for entry in &kit.repositories {
        results.push((format!("Repository {}", entry.name), add_repository(context, entry.clone()).await));
    }
    report("kit.import/1", kit, results)
}

fn install_keys(context: &Context, secrets: &[String]) -> Result<String> {
    let fix = "run this command as root on each host, without --endpoint and --config";
    let path: PathBuf = match context.dev_cluster()? {
        Some(cluster) => cluster.info().map(|_| cluster.key_file())?,
        None if context.names_cluster() => return Err(Failure::usage("they belong on the hosts", fix)),
        None => key_wrapping::DEFAULT_FILE.into(),
    };
    if context.dry_run {
        return Ok(format!("Would add the missing keys to {}", path.display()));
    }
    let added = WrappingKeys::install(&path, secrets)
        .map_err(|error| Failure::new(ErrorCode::KEY_UNAVAILABLE, error.to_string()).fix(fix))?;
    Ok(format!("Added {} to {}. Import the kit on every host", count(added, "key"), path.display()))
}

async fn add_repository(context: &Context, entry: v1::KitRepository) -> Result<String> {
    let v1::KitRepository { name, access, lock_ms } = entry;
    let change = context.change(&format!("add repository {name} read-only"))?;
    let known = change.control().call(v1::ListRequest {}, Rpc::list_repositories).await?.repositories;
    if known.iter().any(|other| other.name == name && other.connected) {
        // The address may have changed since, but the key cannot.
        let request = v1::ShowRepositoryAccessRequest { repository: Some(name.clone()) };
        let present = change.control().call(request, Rpc::show_repository_access).await?;
        if access.as_ref().is_some_and(|access| access.key == present.key) {
            return Ok("Already present".into());
        }
    }
    let request =
        v1::AddRepositoryRequest { name, access, lock_ms, request_id: request_id(), ..Default::default() };
    let added = job::run(&change, "", request, Rpc::add_repository).await.map_err(|failure| {
        let fix = format!(
            "{}. For another name or address, run: blockctl repository add NAME URL --kit FILE",
            failure.fix
        );
        failure.fix(fix)
    })?;
    Ok(added.text)
}
