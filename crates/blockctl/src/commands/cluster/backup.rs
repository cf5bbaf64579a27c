//! `blockctl cluster backup`, `recovery restore-metadata` and `rebuild-metadata`.
//!
//! The file is written under a temporary name and renamed after it is flushed, so it is never seen
//! incomplete.

use crate::commands::key;
use crate::prelude::*;
use client::control::LocalRpc;
use client::metadata_backup::{FORMAT_VERSION, Header, Writer};
use grpc::v1::backup_part::Part;
use import_export::check_creatable;
use std::fs::File;
use std::io::{BufRead, BufReader, BufWriter, Read, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// The number of state bytes in one gRPC message.
const PART_BYTES: usize = 1 << 20;
/// The size of the length and checksum at the end of the file.
const TRAILER_BYTES: u64 = 12;
/// The longest first line that is read, so that a file without newlines is rejected quickly.
const HEADER_BYTES_MAX: u64 = 4096;
/// The time that a metad may take to load the state and become the leader.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(300);

/// Back up the cluster's metadata to a file.
///
/// The cluster keeps running. The backup does not contain the data of volumes. It does contain the key of
/// the cluster's certificate authority, so only its owner can read the file.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("cluster backup monday.bak"))]
pub struct Backup {
    /// File to create. It must not exist.
    file: PathBuf,
    /// Accept a metadata server that is not the leader, whose state may be slightly out of date. Use this on
    /// the host of a surviving active metadata server when a majority of the metadata servers is lost.
    #[arg(long)]
    allow_stale: bool,
}

impl Backup {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let path = &self.file;
        let file = self.file.display();

        if path.exists() {
            return Err(Failure::new(ErrorCode::FILE_EXISTS, format!("{file} already exists"))
                .cause("a backup never overwrites a file")
                .fix("choose another path"));
        }
        let io_error = |error| Failure::io(&file, &error);
        let request = v1::BackupRequest { allow_stale: self.allow_stale };
        let mut parts = context.control()?.call(request, Rpc::backup).await?;
        if let Some(output) = context.preview(&format!("back up the cluster's metadata to {file}")) {
            return check_creatable(path).map(|()| output).map_err(io_error);
        }
        let partial = path.with_added_extension("part");
        let result = download(&partial, &mut parts).await.and_then(|header| {
            std::fs::rename(&partial, path).map_err(io_error)?;
            File::open(import_export::directory_of(path)).and_then(|dir| dir.sync_all()).map_err(io_error)?;
            Ok(header)
        });
        let header = result.inspect_err(|_| drop(std::fs::remove_file(&partial)))?;
        let size = std::fs::metadata(path).map_err(io_error)?.len();
        let json = json!({
            "file": file.to_string(), "cluster": header.cluster, "name": header.name,
            "applied": header.applied, "taken_ms": header.taken_ms, "bytes": size,
        });
        let text = format!("Backed up cluster {} to {file} ({})", header.name, format_size(size));
        Ok(Output::new("cluster.backup/1", json, text))
    }
}

/// Writes the backup that metad streams to `path`, verifies metad's checksum, and flushes the file.
async fn download(path: &Path, parts: &mut tonic::Streaming<v1::BackupPart>) -> Result<Header> {
    let io_error = |error| Failure::io(path.display(), &error);
    let failed = |cause: &str| {
        Failure::new(ErrorCode::TIMEOUT, "the backup failed")
            .with_exit(exit::FAILURE)
            .cause(cause)
            .fix("run the command again")
    };
    let mut next = async || match parts.message().await {
        Ok(Some(message)) => message.part.ok_or_else(|| failed("the cluster sent an empty message")),
        Ok(None) => Err(failed("the cluster ended the transfer early")),
        Err(status) => Err(failed(status.message())),
    };
    // The state includes the authority's key. The mode only applies to a new file, so remove any leftover first.
    let _ = std::fs::remove_file(path);
    let file = File::options().write(true).create_new(true).mode(0o600).open(path);
    let file = file.map_err(io_error)?;
    let mut writer = Writer::new(BufWriter::new(&file));
    loop {
        match writer.put(next().await?) {
            Ok(None) => {}
            Ok(Some(header)) => return file.sync_all().map(|()| header).map_err(io_error),
            Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {
                return Err(failed(&error.to_string()));
            }
            Err(error) => return Err(io_error(error)),
        }
    }
}

/// A backup file whose checksum has been verified.
struct BackupFile {
    header: Header,
    path: PathBuf,
    state_offset: u64,
    state_length: u64,
}

impl BackupFile {
    /// Reads the entire file and checks its format, length and checksum.
    fn verify(path: &Path) -> Result<BackupFile> {
        let io_error = |error| Failure::io(path.display(), &error);
        let invalid = |cause: &str| {
            let message = format!("{} is not a valid backup", path.display());
            Failure::new(ErrorCode::INVALID_METADATA_BACKUP, message).cause(cause).fix("use another backup")
        };
        let mut file = BufReader::new(File::open(path).map_err(io_error)?);
        let size = file.get_ref().metadata().map_err(io_error)?.len();
        let mut line = Vec::new();
        (&mut file).take(HEADER_BYTES_MAX).read_until(b'\n', &mut line).map_err(io_error)?;
        // Check the version first, because another version may have different fields.
        let version =
            serde_json::from_slice::<Value>(&line).ok().and_then(|json| json["blockd_backup"].as_u64());
        let version = version.ok_or_else(|| invalid("it does not start with a backup header"))?;
        if version != u64::from(FORMAT_VERSION) {
            return Err(invalid(&format!(
                "it has format {version}, but this release supports {FORMAT_VERSION}"
            )));
        }
        let header = serde_json::from_slice(&line).map_err(|error| invalid(&error.to_string()))?;
        let state_offset = line.len() as u64;
        let state_length = size.checked_sub(state_offset + TRAILER_BYTES);
        let state_length = state_length.ok_or_else(|| invalid("it is truncated"))?;
        let mut state =
            crc32c::Crc32cReader::new_with_seed((&mut file).take(state_length), crc32c::crc32c(&line));
        std::io::copy(&mut state, &mut std::io::sink()).map_err(io_error)?;
        let crc = state.crc32c();
        let mut trailer = [0; 12];
        file.read_exact(&mut trailer).map_err(io_error)?;
        if trailer[..8] != state_length.to_le_bytes() || trailer[8..] != crc.to_le_bytes() {
            return Err(invalid("its length or checksum does not match"));
        }
        Ok(BackupFile { header, path: path.to_owned(), state_offset, state_length })
    }

    /// Returns the state as a stream of messages. A background thread reads the file as metad consumes them.
    fn into_stream(self) -> ReceiverStream<v1::BackupPart> {
        let (sender, receiver) = mpsc::channel(4);
        // Any failure only ends the stream. metad refuses a stream without its tail, and reports the error.
        tokio::task::spawn_blocking(move || {
            let send = |part| sender.blocking_send(v1::BackupPart { part: Some(part) }).ok();
            let mut file = File::open(&self.path).ok()?;
            file.seek(SeekFrom::Start(self.state_offset)).ok()?;
            let mut remaining = self.state_length;
            let mut crc = 0;
            while remaining > 0 {
                let mut chunk = vec![0; usize::try_from(remaining).map_or(PART_BYTES, |n| n.min(PART_BYTES))];
                file.read_exact(&mut chunk).ok()?;
                crc = crc32c::crc32c_append(crc, &chunk);
                remaining -= chunk.len() as u64;
                send(Part::Chunk(chunk))?;
            }
            send(Part::Tail(v1::BackupTail { length: self.state_length, crc32c: crc }))
        });
        ReceiverStream::new(receiver)
    }
}

/// Restore the cluster's metadata from a backup, after a majority of the metadata servers was lost.
///
/// Run this on a host whose metadata server has an empty state directory. Writes made since the backup are not lost,
/// because the drives hold them. Each volume stays frozen until its drives have reported their contents.
///
/// The cluster's previous metadata servers must never be started again. Empty their state directories, and add them with
/// `cluster join`.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("recovery restore-metadata monday.bak"))]
pub struct Restore {
    /// File that `cluster backup` wrote.
    file: PathBuf,
}

impl Restore {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let backup = BackupFile::verify(&self.file)?;
        let socket = context.local_socket()?;
        let name = &backup.header.name;
        let age = ago(backup.header.taken_ms);
        let action = format!("restore cluster {name} on this host from a backup taken {age} {WARNING}");
        context.confirm(&action, name)?;
        let change = context.local_change(&action)?;
        let restored =
            change.send_local(&socket, RESTORE_TIMEOUT, backup.into_stream(), LocalRpc::restore).await?;
        let next = "On each other host, empty the metadata server's state_dir and run `blockctl cluster join TOKEN` with a new token.";
        Ok(restored.map_or_else(|| change.preview(), |restored| report(&restored, next)))
    }
}

/// Rebuild the cluster's metadata from the drives, when the metadata servers are lost and there is no backup.
///
/// Run this on a host whose metadata server has an empty state directory. Volumes and their snapshots are recovered.
/// Snapshot names, plans, settings and users are not. The cluster gets a new certificate authority, so every
/// host must then run `cluster join` with a new token. Encrypted volumes need `--keys`, or a later `key import`.
///
/// The cluster's previous metadata servers must never be started again.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "recovery rebuild-metadata --cluster 5f0c9a7e41d2486bb3e8d07c6a91f254",
    "recovery rebuild-metadata --cluster 5f0c9a7e41d2486bb3e8d07c6a91f254 --keys keys.json",
))]
pub struct RecoverFromDrives {
    /// ID of the cluster. Find it as `cluster` in node.toml in any host's state directory, or with
    /// `blockd inspect --force DRIVE`.
    #[arg(long, value_name = "ID", value_parser = parse_cluster_id)]
    cluster: [u8; 16],
    /// Name of the cluster.
    #[arg(long, default_value = "blockd")]
    name: String,
    /// Name of this host in the cluster [default: the short host name]
    #[arg(long = "host-name", value_name = "NAME")]
    node_name: Option<String>,
    /// Do not compare the ID with that of this host's blockd. If the ID is wrong, no host will be able to join.
    #[arg(long)]
    offline: bool,
    /// File that `key export` wrote, with the keys of the encrypted volumes. Put the key file in place first.
    #[arg(long, value_name = "FILE")]
    keys: Option<PathBuf>,
}

impl RecoverFromDrives {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let export = self.keys.as_deref().map(key::read_export).transpose()?;
        if !self.offline {
            confirm_cluster_id(context, &hex::encode(self.cluster))?;
        }
        let socket = context.local_socket()?;
        let name = self.name;
        let host_name = self.node_name.unwrap_or_default();
        let action = format!("rebuild the metadata of cluster {name} on this host from the drives {WARNING}");
        context.confirm(&action, &name)?;
        let change = context.local_change(&action)?;
        let request = v1::RecoverRequest { cluster: self.cluster.to_vec(), name, host_name };
        let restored =
            change.send_local(&socket, RESTORE_TIMEOUT, request, LocalRpc::recover_from_drives).await?;
        let next = "The certificate authority is new. On every host, including this one, run `blockctl cluster join TOKEN` \
                    with a new token.";
        let Some(restored) = restored else { return Ok(change.preview()) };
        let Some(export) = export else { return Ok(report(&restored, next)) };
        let control = key::for_rewrapping(change.control());
        let imported = control.call(export, Rpc::import_keys).await.map_err(|error| {
            Failure::from(error)
                .cause("the cluster was recovered without its keys, so do not repeat this command")
                .fix(format!("correct that, and run `blockctl key import FILE`. {next}"))
        })?;
        let mut output = report(&restored, &format!("{}\n{next}", key::imported_text(imported)));
        output.json.insert("keys".into(), imported.keys.into());
        Ok(output)
    }
}

/// Fails unless this host's blockd belongs to cluster `id`. The empty state of a recovery would fit any ID.
fn confirm_cluster_id(context: &Context, id: &str) -> Result<()> {
    let dir = context.dev_cluster()?.map_or("/var/lib/blockd".into(), |cluster| cluster.node_state_dir(1));
    let (cause, fix) = match grpc::pki::Credential::load(&dir.join(grpc::enroll::CREDENTIAL_FILE)) {
        Ok(Some(credential)) => match format!("{:032x}", credential.identity().cluster.0) {
            own if own == id => return Ok(()),
            own => (format!("this host's blockd belongs to {own}"), "correct --cluster"),
        },
        _ => (format!("{} holds no credential of a host", dir.display()), "check the ID and add --offline"),
    };
    let message = format!("no host confirms the cluster ID {id}; nothing was changed");
    Err(Failure::new(ErrorCode::CLUSTER_ID_UNCONFIRMED, message).cause(cause).fix(fix))
}

const WARNING: &str = "(the previous metadata servers must never be started again)";

fn parse_cluster_id(text: &str) -> Result<[u8; 16], &'static str> {
    hex::FromHex::from_hex(text).ok().filter(|id| *id != [0; 16]).ok_or("expected 32 hexadecimal digits")
}

/// Describes a restored cluster. `next` is the operator's next step.
fn report(restored: &v1::RestoreResponse, next: &str) -> Output {
    let cluster = hex::encode(&restored.cluster);
    let name = &restored.name;
    let text = format!(
        "Restored cluster {name} ({cluster}) with one metadata server\n{next}\n\
         Volumes stay frozen until their drives have reported. To follow this, run: blockctl status\n\
         Automatic deletions are paused. To see them, run: blockctl recovery review"
    );
    Output::new(
        "cluster.restore/1",
        json!({"cluster": cluster, "name": name, "volumes": restored.volumes}),
        text,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_corrupt_and_newer_backups_are_rejected() {
        let header = r#"{"blockd_backup":1,"cluster":"7","name":"c","taken_ms":1,"applied":9}"#;
        let mut intact = [header.as_bytes(), b"\n", &[5; 3000]].concat();
        let crc = crc32c::crc32c(&intact);
        intact.extend(3000_u64.to_le_bytes());
        intact.extend(crc.to_le_bytes());
        let file = tempfile::NamedTempFile::new().unwrap();
        let verify = |bytes: &[u8]| {
            std::fs::write(file.path(), bytes).unwrap();
            BackupFile::verify(file.path())
        };
        let backup = verify(&intact).unwrap();
        assert_eq!((backup.state_length, backup.header.applied), (3000, 9));
        for len in [0, 10, 100, intact.len() - 1] {
            assert_eq!(
                verify(&intact[..len]).err().unwrap().code,
                ErrorCode::INVALID_METADATA_BACKUP,
                "truncated to {len}"
            );
        }
        for offset in [intact.len() / 2, intact.len() - 14, intact.len() - 1] {
            let mut corrupt = intact.clone();
            corrupt[offset] ^= 1;
            assert_eq!(
                verify(&corrupt).err().unwrap().code,
                ErrorCode::INVALID_METADATA_BACKUP,
                "bit flipped at {offset}"
            );
        }
        let newer = header.replace("\"blockd_backup\":1", "\"blockd_backup\":2") + "\n";
        assert!(verify(newer.as_bytes()).err().unwrap().cause.contains("this release supports"));
    }
}
