//! `blockctl key`: manages the keys of encrypted volumes. Only `generate` handles secrets.

use crate::prelude::*;
use import_export::check_creatable;
use key_wrapping::WrappingKeys;
use proto::keys::DataKeyId;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use tempfile::NamedTempFile;

/// The time that metad may take to wrap all keys. It makes many requests to a key service for that.
const REWRAP_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// Add a random wrapping key to the key file on this host, and create the file if necessary.
    ///
    /// Run this on one host only, and copy the file to all other hosts with a metadata server. The command needs no cluster.
    /// The new key wraps the data keys of new volumes, and `key rotate` applies it to the existing ones. If the
    /// file's newest key is in Vault, the command asks for confirmation.
    #[command(after_help = examples!("key generate", "key generate /mnt/secure/keys.toml"))]
    Generate {
        /// Key file, as in `key_file` in metad.toml [default: /etc/blockd/keys.toml, or that of the cluster in `--dir`]
        file: Option<PathBuf>,
    },
    /// Show the wrapping keys in use, and check that each metadata server can unwrap the data keys.
    ///
    /// Exits with 1 if a data key is missing, or if a metadata server that responds cannot unwrap the keys.
    #[command(after_help = examples!("key status"))]
    Status,
    /// List the data keys, and the volumes that need each.
    #[command(visible_alias = "ls", after_help = examples!("key list"))]
    List,
    /// Wrap all data keys with the newest wrapping key. No data is rewritten, and guests are not affected.
    ///
    /// If the newest key is in Vault, a new version of it is created first. Otherwise, run `key generate` and
    /// copy the key file before this command.
    #[command(after_help = examples!("key rotate", "key rotate --rewrap-only"))]
    Rotate {
        /// Use the current version of the key in Vault, instead of creating one.
        #[arg(long)]
        rewrap_only: bool,
    },
    /// Write the wrapped data keys to a file, for a recovery after the loss of the metadata.
    ///
    /// A cluster with a backup repository needs no export, because these keys are backed up with its metadata.
    /// The file is useless without the wrapping key. It lacks the keys of volumes that are created later.
    #[command(after_help = examples!("key export keys-monday.json"))]
    Export {
        /// File to create, or - for standard output. It must not exist.
        file: PathBuf,
    },
    /// Add the data keys of an export to the cluster.
    ///
    /// The key file must list the wrapping keys that were in use at the time of the export.
    #[command(after_help = examples!("key import keys-monday.json"))]
    Import {
        /// File that `key export` wrote, or - for standard input.
        file: PathBuf,
    },
    /// Destroy a data key that no volume needs, or name the volumes that need it.
    ///
    /// A key is destroyed automatically with its volume, so unused keys come only from imports. Older exports and
    /// backups still hold the key; docs/guides/encryption.md explains how to invalidate them.
    #[command(after_help = examples!("key erase 275147ed3f95ac5f"))]
    Erase {
        /// ID of the key, from `key list`.
        id: DataKeyId,
    },
}

impl Command {
    pub async fn run(self, context: &Context) -> Result<Output> {
        match self {
            Command::Generate { file } => generate(context, file),
            Command::Status => Ok(status(&fetch(context).await?)),
            Command::List => Ok(list_keys(&fetch(context).await?)),
            Command::Rotate { rewrap_only } => rotate(context, rewrap_only).await,
            Command::Export { file } => export(context, &file).await,
            Command::Import { file } => import(context, &file).await,
            Command::Erase { id } => erase(context, &id.to_string()).await,
        }
    }
}

/// Returns the line that follows the creation of a volume, which is empty unless the volume is encrypted.
pub fn export_reminder(volume: &v1::Volume) -> String {
    text_if(
        !volume.key.is_empty(),
        "\nIt is encrypted with a new key. If the cluster has no backup repository, run: blockctl key export FILE",
    )
}

fn generate(context: &Context, file: Option<PathBuf>) -> Result<Output> {
    let (path, is_shared) = match (file, context.dev_cluster()?) {
        (Some(file), _) => (file, false),
        (None, Some(cluster)) => (cluster.info().map(|_| cluster.key_file())?, true),
        (None, None) => (key_wrapping::DEFAULT_FILE.into(), false),
    };
    let file = path.display().to_string();
    let is_new = !path.exists();
    let unusable = |error: key_wrapping::Error| {
        Failure::new(ErrorCode::KEY_UNAVAILABLE, format!("Cannot add a wrapping key to {file}"))
            .cause(error.to_string())
            .fix("docs/reference/formats.md describes the key file")
    };
    let access = match is_new {
        true => check_creatable(&path),
        false => File::options().read(true).append(true).open(&path).map(drop),
    };
    access.map_err(|error| Failure::io(&file, &error))?;
    let current = (!is_new).then(|| WrappingKeys::load(&path)).transpose().map_err(unusable)?;
    if let Some(preview) = context.preview(&format!("add a wrapping key to {file}")) {
        return Ok(preview);
    }
    if let Some(name) = current.filter(WrappingKeys::is_in_vault).map(|keys| keys.current_name()) {
        let action =
            format!("replace {name} by a key that is stored in {file} (`key rotate` stays with Vault)");
        context.confirm(&action, "leave vault")?;
    }
    let name = WrappingKeys::append_generated(&path).map_err(unusable)?;
    let text = format!(
        "Added wrapping key {name} to {file}\n{}\
         Without this key, encrypted volumes are lost. To keep it safe, run: blockctl kit save FILE{}",
        text_if(!is_shared, "Copy the file to all other hosts with a metadata server, with mode 600\n"),
        text_if(!is_new, "\nThen apply the key to existing volumes: blockctl key rotate"),
    );
    Ok(Output::new("key.generate/1", json!({"file": file, "wrapping_key": name, "created": is_new}), text))
}

async fn fetch(context: &Context) -> Result<v1::Keys> {
    // metad may have to wait for a key service and for other metads that do not respond.
    let control = context.control()?.with_attempt_timeout(client::control::DEFAULT_TIMEOUT);
    Ok(control.call(v1::ListKeysRequest {}, Rpc::list_keys).await?)
}

fn status(v1::Keys { keys, metads }: &v1::Keys) -> Output {
    let mut in_use = BTreeMap::<&str, usize>::new();
    keys.iter().for_each(|key| *in_use.entry(&key.wrapping_key).or_default() += 1);
    let missing = in_use.remove("").unwrap_or(0);
    let unused = keys.iter().filter(|key| key.needed_by.is_empty()).count();
    let failing = metads.iter().any(|metad| !metad.error.is_empty());
    let has_file = metads.iter().any(|metad| !metad.wrapping_keys.is_empty());
    let mut newest = metads.iter().filter_map(|metad| metad.wrapping_keys.last());
    let is_outdated = newest.any(|newest| in_use.keys().any(|key| !key_wrapping::covers(newest, key)));
    let advice = match () {
        () if !has_file && keys.is_empty() => "To start using encryption, run: blockctl key generate",
        () if failing => "Repair the key file or the key service; see docs/guides/encryption.md",
        () if missing > 0 => "To restore the missing keys, run: blockctl key import FILE",
        () if is_outdated => "To apply the newest wrapping key to all data keys, run: blockctl key rotate",
        () => "",
    };
    let wrapping = in_use.iter().map(|(name, keys)| format!("{name} ({})", count(keys, "key")));
    let summary = details(&[
        ("Data keys", (keys.len() - missing).to_string()),
        ("Missing", text_if(missing > 0, missing.to_string())),
        ("Unused", text_if(unused > 0, unused.to_string())),
        ("Wrapped by", Vec::from_iter(wrapping).join("\n")),
    ]);
    let row = |metad: &v1::MetadKeys| {
        let state = match &*metad.error {
            _ if !metad.responded => "not responding",
            "" => "ok",
            error => error,
        };
        [metad.name.clone(), list(&metad.wrapping_keys), state.into()]
    };
    let rows = table(&["HOST", "KEY FILE", "STATE"], metads.iter().map(row));
    let metads = Value::from_iter(metads.iter().map(json::of));
    let json = json!({
        "data_keys": keys.len() - missing, "missing": missing, "unused": unused, "wrapped_by": in_use, "metads": metads,
    });
    let is_failing = missing > 0 || (failing && (has_file || !keys.is_empty()));
    Output::new("key.status/1", json, format!("{summary}\n\n{rows}\n\n{advice}").trim_end())
        .fail_unless(!is_failing)
}

fn list_keys(all: &v1::Keys) -> Output {
    let wrapping_key = |key: &v1::DataKey| Some(key.wrapping_key.clone()).filter(|name| !name.is_empty());
    let rows = all.keys.iter().map(|key| {
        [key.id.clone(), wrapping_key(key).unwrap_or_else(|| "(missing)".into()), list(&key.needed_by)]
    });

    let text = table(&["KEY", "WRAPPED BY", "NEEDED BY"], rows);
    Output::new("key.list/1", json::of(all), text)
}

/// Returns a client for a request that wraps many keys. A repeated attempt would start that work again.
pub fn for_rewrapping(control: &Control) -> Control {
    control.patient(REWRAP_TIMEOUT)
}

async fn rotate(context: &Context, rewrap_only: bool) -> Result<Output> {
    let action = "wrap all data keys with the newest wrapping key";
    let change = Change::new(for_rewrapping(&context.control()?), action, context.dry_run);
    let Some(rotated) = change.send(v1::RotateKeysRequest { rewrap_only }, Rpc::rotate_keys).await? else {
        return Ok(change.preview());
    };
    let v1::KeysRotated { wrapping_key, rewrapped, replaced, .. } = rotated.clone();
    let text = if rewrapped > 0 {
        format!(
            "Wrapped {} with {wrapping_key}\nOlder exports and backups still need {}\n\
             Before you remove an old key, run `blockctl kit save FILE`, and back up the metadata again",
            count(rewrapped, "data key"),
            list(&replaced)
        )
    } else {
        let hint = "\nTo rotate, first run `blockctl key generate`, and copy the key file to all hosts with a metadata server";
        let hint = text_if(rotated.wrapping_kind() == v1::WrappingKind::File, hint);
        format!("No data key had another wrapping key than {wrapping_key}{hint}")
    };
    Ok(Output::new("key.rotate/1", json::of(&rotated), text))
}

async fn export(context: &Context, path: &Path) -> Result<Output> {
    let to_stdout = path == Path::new("-");
    let file = if to_stdout { "standard output".into() } else { path.display().to_string() };
    let io_error = |error| Failure::io(&file, &error);
    if !to_stdout {
        if path.exists() {
            return Err(Failure::new(ErrorCode::FILE_EXISTS, format!("{file} already exists"))
                .cause("an export never overwrites a file, which may hold the only copy of a key")
                .fix("choose another path"));
        }
        check_creatable(path).map_err(io_error)?;
    }
    let export = context.control()?.call(v1::ExportKeysRequest {}, Rpc::export_keys).await?;
    let amount = count(export.keys, "data key");
    if let Some(preview) = context.preview(&format!("export {amount} to {file}")) {
        return Ok(preview);
    }
    let text = format!(
        "Exported {amount} to {file}\nKeep it outside the cluster. A recovery also needs the recovery kit"
    );
    if to_stdout {
        let mut stdout = std::io::stdout();
        stdout.write_all(export.text.as_bytes()).and_then(|()| stdout.flush()).map_err(io_error)?;
        eprintln!("{text}");
        return Ok(Output::default());
    }
    write_new(path, export.text.as_bytes()).map_err(io_error)?;
    Ok(Output::new("key.export/1", json!({"file": file, "keys": export.keys}), text))
}

/// Creates a file that only its owner can read. It appears under its name only when it is complete.
pub fn write_new(path: &Path, content: &[u8]) -> std::io::Result<()> {
    let path = std::path::absolute(path)?;
    let dir = path.parent().unwrap_or(&path);
    let mut partial = NamedTempFile::with_prefix_in("blockctl-partial-", dir)?;
    partial.write_all(content)?;
    partial.as_file().sync_all()?;
    partial.persist_noclobber(&path)?;
    File::open(dir)?.sync_all()
}

/// Reads an export and checks its format, so that a key file that is given by mistake is never sent anywhere.
pub fn read_export(path: &Path) -> Result<v1::KeyExport> {
    let (name, bytes) = match path == Path::new("-") {
        true => ("standard input".into(), std::io::read_to_string(std::io::stdin()).map(String::into_bytes)),
        false => (path.display().to_string(), std::fs::read(path)),
    };
    let text = String::from_utf8_lossy(&bytes.map_err(|error| Failure::io(&name, &error))?).into_owned();
    let keys = key_wrapping::export::read(&text).map_err(|error| {
        Failure::new(ErrorCode::INVALID_KEY_EXPORT, format!("Cannot import the keys in {name}"))
            .cause(error.to_string())
            .fix("give a file from `blockctl key export`, and not the key file or a backup")
    })?;
    Ok(v1::KeyExport { keys: keys.len() as u64, text })
}

/// Describes the result of an import.
pub fn imported_text(v1::KeysImported { keys, added }: v1::KeysImported) -> String {
    let known = keys.saturating_sub(added);
    let known = text_if(known > 0, format!(" ({known} already present)"));
    format!("Imported {}{known}", count(added, "data key"))
}

async fn import(context: &Context, path: &Path) -> Result<Output> {
    let export = read_export(path)?;
    let action = format!("import {}", count(export.keys, "data key"));
    let change = Change::new(for_rewrapping(&context.control()?), &action, context.dry_run);
    let Some(imported) = change.send(export, Rpc::import_keys).await? else { return Ok(change.preview()) };
    let json = json::of(&imported);
    Ok(change.report(Output::new("key.import/1", json, imported_text(imported))))
}

async fn erase(context: &Context, id: &str) -> Result<Output> {
    let change = context.destructive_change(&format!("destroy key {id}"), id)?;
    change.send(v1::EraseKeyRequest { id: id.into(), request_id: request_id() }, Rpc::erase_key).await?;
    let text = format!(
        "Destroyed key {id}\nOlder exports and backups hold it until their wrapping key is destroyed"
    );
    Ok(change.report(Output::new("key.erase/1", json!({"id": id}), text)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the exit code and the last line of the status, for data keys with these wrapping keys and one metad.
    fn verdict(wrapped_by: &[&str], file: &[&str], error: &str) -> (u8, String) {
        let key = |name: &&str| v1::DataKey { wrapping_key: (*name).into(), ..Default::default() };
        let wrapping_keys = file.iter().map(ToString::to_string).collect();
        let metad = v1::MetadKeys { name: "m1".into(), responded: true, wrapping_keys, error: error.into() };
        let output = status(&v1::Keys { keys: wrapped_by.iter().map(key).collect(), metads: vec![metad] });
        (output.exit, output.text.lines().last().unwrap().into())
    }

    #[test]
    fn the_status_names_the_next_step_and_fails_only_if_keys_are_at_risk() {
        for ((exit, line), expected_exit, phrase) in [
            (verdict(&[], &[], "no such file"), 0, "key generate"),
            (verdict(&[], &["vault:t/k"], "sealed"), 1, "Repair"),
            (verdict(&["file:1"], &[], "no such file"), 1, "Repair"),
            (verdict(&["", "file:1"], &["file:1"], ""), 1, "key import"),
            (verdict(&["file:1"], &["file:1", "file:2"], ""), 0, "key rotate"),
            (verdict(&["vault:t/k:v2"], &["file:1", "vault:t/k"], ""), 0, "ok"),
        ] {
            assert!(exit == expected_exit && line.contains(phrase), "{exit} {line}");
        }
    }
}
