//! `blockctl cluster backup`, `restore` and `recover-from-drives`, and the format of backup files.
//!
//! A backup file consists of:
//!
//! 1. one line of JSON ([`Header`]),
//! 2. metad's state exactly as metad sent it,
//! 3. the length of the state (8 bytes) and the CRC-32C of the line and the state (4 bytes), both
//!    little-endian.
//!
//! The file is written under a temporary name and renamed after it is flushed, so it is never seen
//! incomplete.

use crate::change::{Change, check_creatable};
use crate::context::Context;
use crate::error::{CliError, Result, exit};
use crate::output::{Output, ago, count};
use crate::values;
use api::v1;
use api::v1::backup_part::Part;
use client::control::{Rpc, call_once};
use proto::text::format_size;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::fs::File;
use std::io::{BufRead, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

const FORMAT_VERSION: u32 = 1;
/// The number of state bytes in one gRPC message.
const PART_BYTES: usize = 1 << 20;
/// The size of the length and checksum at the end of the file.
const TRAILER_BYTES: u64 = 12;
/// The longest first line that is read, so that a file without newlines is rejected quickly.
const HEADER_BYTES_MAX: u64 = 4096;
/// The time that a metad may take to load the state and become the leader.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(300);
/// The time that a metad may take to report its identity.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// The first line of a backup file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Header {
    /// The format version. The key also identifies the file type.
    blockd_backup: u32,
    /// The cluster ID in hexadecimal.
    cluster: String,
    name: String,
    /// The time of the backup in milliseconds since the Unix epoch.
    taken_ms: u64,
    /// The index of the last Raft log entry that the state includes.
    applied: u64,
}

/// Back up the cluster's metadata to a file.
///
/// The cluster keeps running. The backup does not contain the data of volumes. It does contain the join
/// token, so only its owner can read the file.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("cluster backup monday.bak"))]
pub struct Backup {
    /// File to create. It must not exist.
    file: PathBuf,
    /// Accept a metad that is not the leader, whose state may be slightly out of date. Use this when a
    /// majority of the metads is lost.
    #[arg(long)]
    allow_stale: bool,
}

impl Backup {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let (path, file) = (&self.file, self.file.display());

        if path.exists() {
            return Err(CliError::new(1926, exit::CONFLICT, format!("{file} already exists"))
                .cause("a backup never overwrites a file")
                .fix("choose another path"));
        }
        let io_error = |error| CliError::io(&file, &error);
        let request = v1::BackupRequest { allow_stale: self.allow_stale };
        let mut parts = context.control()?.call(request, Rpc::backup).await?;
        if let Some(output) = context.preview(&format!("back up the cluster's metadata to {file}")) {
            return check_creatable(path).map(|()| output).map_err(io_error);
        }
        let partial = path.with_added_extension("part");
        let result = download(&partial, &mut parts).await.and_then(|header| {
            std::fs::rename(&partial, path).map_err(io_error)?;
            let parent = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
            File::open(parent).and_then(|dir| dir.sync_all()).map_err(io_error)?;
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
    let io_error = |error| CliError::io(path.display(), &error);
    let failed = |cause: &str| {
        CliError::new(1909, exit::FAILURE, "the backup failed").cause(cause).fix("run the command again")
    };
    let mut next = async || match parts.message().await {
        Ok(Some(message)) => message.part.ok_or_else(|| failed("metad sent an empty message")),
        Ok(None) => Err(failed("metad ended the transfer early")),
        Err(status) => Err(failed(status.message())),
    };
    let Part::Head(head) = next().await? else { return Err(failed("metad sent no header")) };
    let header = Header {
        blockd_backup: FORMAT_VERSION,
        cluster: hex::encode(&head.cluster),
        name: head.name,
        taken_ms: head.taken_ms,
        applied: head.applied,
    };
    let line = serde_json::to_string(&header).expect("the header serializes") + "\n";
    // The state includes the join token. The mode only applies to a new file, so remove any leftover first.
    let _ = std::fs::remove_file(path);
    let file = File::options().write(true).create_new(true).mode(0o600).open(path);
    let mut out = BufWriter::new(file.map_err(io_error)?);
    out.write_all(line.as_bytes()).map_err(io_error)?;
    let (mut length, mut state_crc, mut file_crc) = (0_u64, 0, crc32c::crc32c(line.as_bytes()));
    loop {
        match next().await? {
            Part::Chunk(chunk) => {
                length += chunk.len() as u64;
                state_crc = crc32c::crc32c_append(state_crc, &chunk);
                file_crc = crc32c::crc32c_append(file_crc, &chunk);
                out.write_all(&chunk).map_err(io_error)?;
            }
            Part::Tail(tail) if tail.length == length && tail.crc32c == state_crc => break,
            _ => return Err(failed("the data was corrupted in transit")),
        }
    }
    out.write_all(&length.to_le_bytes()).map_err(io_error)?;
    out.write_all(&file_crc.to_le_bytes()).map_err(io_error)?;
    let file = out.into_inner().map_err(|error| io_error(error.into_error()))?;
    file.sync_all().map_err(io_error)?;
    Ok(header)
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
        let io_error = |error| CliError::io(path.display(), &error);
        let invalid = |cause: &str| {
            let message = format!("{} is not a valid backup", path.display());
            CliError::new(1925, exit::FAILURE, message).cause(cause).fix("use another backup")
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
                "it has format {version}, but this blockctl supports {FORMAT_VERSION}"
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
            let (mut remaining, mut crc) = (self.state_length, 0);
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

/// Restore the cluster's metadata from a backup, after a majority of the metads was lost.
///
/// `--endpoint` must name a metad with an empty state directory. Writes made since the backup are not lost,
/// because the drives hold them. Each volume stays frozen until its drives have reported their contents.
///
/// The cluster's previous metads must never be started again.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "--endpoint m1:7400 cluster restore monday.bak --metad 2=m2:7400 --metad 3=m3:7400",
))]
pub struct Restore {
    /// File that `cluster backup` wrote.
    file: PathBuf,
    #[command(flatten)]
    metads: NewMetads,
}

impl Restore {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let backup = BackupFile::verify(&self.file)?;
        let (address, name) = (first_endpoint(context)?, &backup.header.name);
        let age = ago(backup.header.taken_ms);
        let action = format!("restore cluster {name} on {address} from a backup taken {age} {WARNING}");
        let change = context.destructive_change(&action, name)?;
        let restored =
            change.send_once(&address, RESTORE_TIMEOUT, backup.into_stream(), Rpc::restore).await?;
        self.metads.finish(context, &change, restored).await
    }
}

/// Rebuild the cluster's metadata from the drives, when the metads are lost and there is no backup.
///
/// `--endpoint` must name a metad with an empty state directory, and at least one node must be running.
/// Volumes and their snapshots are recovered. Snapshot names, policies and settings are not.
///
/// The cluster's previous metads must never be started again.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "cluster recover-from-drives --cluster 5f0c9a7e41d2486bb3e8d07c6a91f254",
))]
pub struct RecoverFromDrives {
    /// ID of the cluster. Find it as `cluster` in node.toml in any node's state directory, or with
    /// `blockd inspect --force DRIVE`.
    #[arg(long, value_name = "ID", value_parser = parse_cluster_id)]
    cluster: [u8; 16],
    /// Name of the cluster.
    #[arg(long, default_value = "blockd")]
    name: String,
    /// Do not require a running node to confirm the ID. If the ID is wrong, no node will be able to join.
    #[arg(long)]
    offline: bool,
    #[command(flatten)]
    metads: NewMetads,
}

impl RecoverFromDrives {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let (address, name) = (first_endpoint(context)?, self.name);
        let action = format!("rebuild the metadata of cluster {name} on {address} from the drives {WARNING}");
        let change = context.destructive_change(&action, &name)?;
        let request = v1::RecoverRequest { cluster: self.cluster.to_vec(), name, offline: self.offline };
        let restored = change.send_once(&address, RESTORE_TIMEOUT, request, Rpc::recover_from_drives).await?;
        self.metads.finish(context, &change, restored).await
    }
}

const WARNING: &str = "(the previous metads must never be started again)";

fn parse_cluster_id(text: &str) -> std::result::Result<[u8; 16], &'static str> {
    hex::FromHex::from_hex(text).ok().filter(|id| *id != [0; 16]).ok_or("expected 32 hexadecimal digits")
}

/// Returns the metad that is to hold the restored state. The request must not be retried on another one.
fn first_endpoint(context: &Context) -> Result<String> {
    let first = context.endpoints()?.into_iter().next();
    first.ok_or_else(|| CliError::usage("no metad address is known", "add --endpoint HOST:PORT"))
}

#[derive(clap::Args, Debug)]
struct NewMetads {
    /// Another metad to add afterwards. Its state directory must be empty. Repeat for each one.
    #[arg(long, value_name = "ID=HOST:PORT", value_parser = values::metad)]
    metad: Vec<(u64, String)>,
}

impl NewMetads {
    /// Completes a restore. Without a response it was a dry run, and the metads are only checked.
    async fn finish(
        &self,
        context: &Context,
        change: &Change,
        restored: Option<v1::RestoreResponse>,
    ) -> Result<Output> {
        if let Some(restored) = restored {
            return self.join(context, &restored).await;
        }
        for (id, address) in &self.metad {
            let cause = match call_once(address, PROBE_TIMEOUT, v1::MetadRequest {}, Rpc::metad).await {
                Ok(info) if info.id != *id => format!("the metad at {address} has ID {}", info.id),
                Ok(info) if !info.cluster.is_empty() => "its state_dir is not empty".into(),
                Ok(_) => continue,
                Err(_) => format!("it does not respond at {address}"),
            };
            let message = format!("metad {id} would not join the restored cluster");
            let fix = "start the metad with an empty state_dir, and check its ID and address";
            return Err(CliError::new(1917, exit::PRECONDITION, message).cause(cause).fix(fix));
        }
        Ok(change.preview())
    }

    /// Adds these metads to the restored cluster one at a time, and reports the result of the whole restore.
    async fn join(&self, context: &Context, restored: &v1::RestoreResponse) -> Result<Output> {
        let (name, token) = (&restored.name, &restored.token);
        let control = context.control()?.with_timeout(super::JOIN_TIMEOUT);
        for (index, (id, address)) in self.metad.iter().enumerate() {
            let request = v1::AddMetadRequest { id: *id, address: address.clone(), token: token.clone() };
            if let Err(error) = control.call(request, Rpc::add_metad).await.map_err(CliError::from) {
                // A second restore would be refused, so give the user the commands for the remaining steps.
                let join = |(id, address): &(u64, String)| {
                    format!("blockctl cluster join {token} --id {id} --address {address}")
                };
                let commands: Vec<_> = self.metad[index..].iter().map(join).collect();
                let message = format!("cluster {name} was restored, but metad {id} did not join it");
                return Err(CliError::new(1917, error.exit, message)
                    .cause(error.message)
                    .fix(format!("start the metad, then run: {}", commands.join("; "))));
            }
        }
        let (cluster, metads) = (hex::encode(&restored.cluster), self.metad.len() + 1);
        let text = format!(
            "Restored cluster {name} ({cluster}) with {}\nJoin token: {token}\n\
             Volumes stay frozen until their drives have reported. \
             To follow this, run: blockctl cluster status",
            count(metads, "metad")
        );
        let json = json!({
            "cluster": cluster, "name": name, "token": token, "volumes": restored.volumes, "metads": metads,
        });
        Ok(Output::new("cluster.restore/1", json, text))
    }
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
            assert_eq!(verify(&intact[..len]).err().unwrap().code, 1925, "truncated to {len}");
        }
        for offset in [intact.len() / 2, intact.len() - 14, intact.len() - 1] {
            let mut corrupt = intact.clone();
            corrupt[offset] ^= 1;
            assert_eq!(verify(&corrupt).err().unwrap().code, 1925, "bit flipped at {offset}");
        }
        let newer = header.replace("\"blockd_backup\":1", "\"blockd_backup\":2") + "\n";
        assert!(verify(newer.as_bytes()).err().unwrap().cause.contains("this blockctl supports"));
    }
}
