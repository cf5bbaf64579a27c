//! `cluster backup`, `restore`, `recover-from-drives`, and what follows them: volumes that metad does not know.
//!
//! A backup is a line of JSON for people and for us, metad's state as it sent it, and at the end its length (8 bytes, little endian)
//! and the CRC-32C of line and state. A file is whole or not there: it gets its name when it is flushed.

use crate::args::Rebuilt;
use crate::context::{Context, done, hex, request_id};
use crate::error::{CliError, exit};
use crate::output::{Output, Table, ago, bytes};
use api::v1;
use api::v1::backup_part::Part;
use client::control;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::fs::File;
use std::io::{BufRead, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

const FORMAT: u32 = 1;
/// Bytes of one message.
const CHUNK: usize = 1 << 20;
/// Length and checksum at the end.
const TAIL: u64 = 12;
/// A line longer than this is none of ours.
const HEAD_MAX: u64 = 4096;
/// Until the state is there and the metad leads.
const RESTORE: Duration = Duration::from_secs(300);
/// Until a further metad has it.
const JOIN: Duration = Duration::from_secs(90);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Head {
    blockd_backup: u32,
    cluster: String,
    name: String,
    taken_ms: u64,
    applied: u64,
}

fn damaged(path: &Path, cause: impl Into<String>) -> CliError {
    let text = format!("{} is no backup of a cluster, or a damaged one", path.display());
    CliError::new(1925, exit::FAILURE, text, cause, "take another one: blockctl cluster backup FILE")
}

// ---------------------------------------------------------------------- backup

pub async fn backup(context: &Context, path: &Path, any: bool) -> Result<Output, CliError> {
    if let Some(o) = context.dry(&format!("write metad's state to {}", path.display())) {
        return Ok(o);
    }
    let io = |e| CliError::io(path.display(), &e);
    if path.exists() {
        let text = format!("{} exists", path.display());
        return Err(CliError::new(
            1926,
            exit::CONFLICT,
            text,
            "a backup replaces no file",
            "give another name",
        ));
    }
    let request = v1::BackupRequest { any };
    let mut parts = context.control()?.call(|mut c| async move { c.backup(request).await }).await?;
    let mut new = path.as_os_str().to_owned();
    new.push(".part");
    let new = PathBuf::from(new);
    let written = write(&new, &mut parts).await.and_then(|head| {
        std::fs::rename(&new, path).map_err(io)?;
        let folder = path.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."));
        File::open(folder).and_then(|d| d.sync_all()).map_err(io)?;
        Ok(head)
    });
    if written.is_err() {
        let _ = std::fs::remove_file(&new);
    }
    let head = written?;
    let size = std::fs::metadata(path).map_err(io)?.len();
    let text =
        format!("{} holds cluster \"{}\" ({}), {}\n", path.display(), head.name, head.cluster, bytes(size));
    let json = json!({
        "file": path.display().to_string(), "cluster": head.cluster, "name": head.name, "applied": head.applied,
        "taken_ms": head.taken_ms, "bytes": size,
    });
    Ok(Output::new("cluster.backup/1", json, text))
}

async fn write(path: &Path, parts: &mut tonic::Streaming<v1::BackupPart>) -> Result<Head, CliError> {
    let io = |e| CliError::io(path.display(), &e);
    let broken =
        |cause: String| CliError::new(1909, exit::FAILURE, "the backup broke off", cause, "repeat the order");
    let mut next = async || match parts.message().await {
        Ok(Some(part)) => part.part.ok_or_else(|| broken("an empty message".into())),
        Ok(None) => Err(broken("metad ended it too early".into())),
        Err(status) => Err(broken(status.message().to_owned())),
    };
    let Part::Head(h) = next().await? else { return Err(broken("the head was due".into())) };
    let head = Head {
        blockd_backup: FORMAT,
        cluster: hex(&h.cluster),
        name: h.name,
        taken_ms: h.taken_ms,
        applied: h.applied,
    };
    let line = serde_json::to_string(&head).expect("plain fields") + "\n";
    let mut out = BufWriter::new(File::create(path).map_err(io)?);
    out.write_all(line.as_bytes()).map_err(io)?;
    let (mut length, mut crc, mut all) = (0_u64, 0, crc32c::crc32c(line.as_bytes()));
    loop {
        match next().await? {
            Part::Chunk(chunk) => {
                length += chunk.len() as u64;
                crc = crc32c::crc32c_append(crc, &chunk);
                all = crc32c::crc32c_append(all, &chunk);
                out.write_all(&chunk).map_err(io)?;
            }
            Part::Tail(t) if t.length == length && t.crc32c == crc => break,
            _ => return Err(broken("it arrived damaged".into())),
        }
    }
    out.write_all(&length.to_le_bytes()).map_err(io)?;
    out.write_all(&all.to_le_bytes()).map_err(io)?;
    let file = out.into_inner().map_err(|e| io(e.into_error()))?;
    file.sync_all().map_err(io)?;
    Ok(head)
}

// ---------------------------------------------------------------------- restore

/// A backup that was read through once, and is sound.
struct Backup {
    head: Head,
    path: PathBuf,
    /// Where the state begins, and how long it is.
    from: u64,
    length: u64,
}

fn read(path: &Path) -> Result<Backup, CliError> {
    let io = |e| CliError::io(path.display(), &e);
    let mut file = BufReader::new(File::open(path).map_err(io)?);
    let size = file.get_ref().metadata().map_err(io)?.len();
    let mut line = Vec::new();
    (&mut file).take(HEAD_MAX).read_until(b'\n', &mut line).map_err(io)?;
    let format: Option<Value> = serde_json::from_slice(&line).ok();
    let format = format.and_then(|v| v["blockd_backup"].as_u64());
    let format = format.ok_or_else(|| damaged(path, "its first line is not a backup's"))?;
    if format != u64::from(FORMAT) {
        return Err(damaged(path, format!("it has format {format}; this blockctl knows {FORMAT}")));
    }
    let head: Head = serde_json::from_slice(&line).map_err(|e| damaged(path, e.to_string()))?;
    let from = line.len() as u64;
    let length = size.checked_sub(from + TAIL).ok_or_else(|| damaged(path, "it ends too early"))?;
    let (mut crc, mut left) = (crc32c::crc32c(&line), length);
    let mut chunk = vec![0; CHUNK];
    while left > 0 {
        let n = usize::try_from(left).map_or(CHUNK, |n| n.min(CHUNK));
        file.read_exact(&mut chunk[..n]).map_err(io)?;
        crc = crc32c::crc32c_append(crc, &chunk[..n]);
        left -= n as u64;
    }
    let mut tail = [0; 12];
    file.read_exact(&mut tail).map_err(io)?;
    if tail[..8] != length.to_le_bytes() || tail[8..] != crc.to_le_bytes() {
        return Err(damaged(path, "its length or its checksum is not what it says"));
    }
    Ok(Backup { head, path: path.to_owned(), from, length })
}

/// The parts for metad, read as it takes them.
fn parts(backup: &Backup) -> ReceiverStream<v1::BackupPart> {
    let (path, from, length) = (backup.path.clone(), backup.from, backup.length);
    let (out, stream) = mpsc::channel(4);
    tokio::task::spawn_blocking(move || {
        let send = || -> std::io::Result<()> {
            let mut file = File::open(&path)?;
            std::io::Seek::seek(&mut file, std::io::SeekFrom::Start(from))?;
            let (mut left, mut crc) = (length, 0);
            while left > 0 {
                let mut chunk = vec![0; usize::try_from(left).map_or(CHUNK, |n| n.min(CHUNK))];
                file.read_exact(&mut chunk)?;
                crc = crc32c::crc32c_append(crc, &chunk);
                left -= chunk.len() as u64;
                if out.blocking_send(v1::BackupPart { part: Some(Part::Chunk(chunk)) }).is_err() {
                    return Ok(());
                }
            }
            let tail = v1::BackupTail { length, crc32c: crc };
            // A metad that has hung up says why itself.
            let _ = out.blocking_send(v1::BackupPart { part: Some(Part::Tail(tail)) });
            Ok(())
        };
        // A stream that ends without its tail is refused.
        let _ = send();
    });
    ReceiverStream::new(stream)
}

pub async fn restore(context: &Context, path: &Path, more: &Rebuilt) -> Result<Output, CliError> {
    let backup = read(path)?;
    let address = context.first_endpoint()?;
    let name = &backup.head.name;
    let what = format!(
        "go on with cluster {name} as of {} on the metad at {address}, and never start an older metad of it again",
        ago(backup.head.taken_ms)
    );
    if let Some(o) = context.confirm(&what, name)? {
        return Ok(o);
    }
    let stream = parts(&backup);
    let made = control::once(&address, RESTORE, |mut c| async move { c.restore(stream).await }).await?;
    begun(context, &made, more).await
}

pub async fn from_drives(
    context: &Context,
    cluster: Vec<u8>,
    name: String,
    more: &Rebuilt,
) -> Result<Output, CliError> {
    let address = context.first_endpoint()?;
    let what = format!(
        "make metad's state anew from the drives of cluster {name}, at {address}, and never start an older metad of it again"
    );
    if let Some(o) = context.confirm(&what, &name)? {
        return Ok(o);
    }
    let r = v1::RecoverRequest { cluster, name };
    let made =
        control::once(&address, RESTORE, |mut c| async move { c.recover_from_drives(r).await }).await?;
    begun(context, &made, more).await
}

/// The further metads join, one by one.
async fn begun(context: &Context, made: &v1::RestoreAnswer, more: &Rebuilt) -> Result<Output, CliError> {
    let control = context.control()?.with_patience(JOIN);
    for (id, address) in &more.metad {
        let add = v1::AddMetadRequest { id: *id, address: address.clone(), token: made.token.clone() };
        let joined = control.call(|mut c| {
            let add = add.clone();
            async move { c.add_metad(add).await }
        });
        if let Err(e) = joined.await.map_err(CliError::from) {
            // What was begun goes on: the same order again would be refused.
            let left = more.metad.iter().skip_while(|m| m.0 != *id);
            let join =
                left.map(|(id, at)| format!("blockctl cluster join {} --id {id} --address {at}", made.token));
            let message = format!("cluster \"{}\" goes on, and metad {id} has not joined it", made.name);
            let fix = format!("start it, then: {}", join.collect::<Vec<_>>().join("; "));
            return Err(CliError::new(1917, e.exit, message, e.message, fix));
        }
    }
    let cluster = hex(&made.cluster);
    let text = format!(
        "cluster \"{}\" ({cluster}) goes on with {} metads; join token {}\nvolumes are frozen until their drives have told what \
         they have: blockctl cluster status\n",
        made.name,
        more.metad.len() + 1,
        made.token
    );
    let json = json!({
        "cluster": cluster, "name": made.name, "token": made.token, "volumes": made.volumes,
        "metads": more.metad.len() + 1,
    });
    Ok(Output::new("cluster.restore/1", json, text))
}

// ---------------------------------------------------------------------- what was found

fn branch(text: &str) -> Result<u64, CliError> {
    text.strip_prefix('b').unwrap_or(text).parse().map_err(|_| {
        CliError::usage(
            format!("\"{text}\" is no found volume"),
            "write it as blockctl cluster orphans does: b12",
        )
    })
}

pub async fn adopt(context: &Context, found: &str, name: Option<String>) -> Result<Output, CliError> {
    let branch = branch(found)?;
    if let Some(o) = context.dry(&format!("adopt {found}")) {
        return Ok(o);
    }
    let r = v1::AdoptVolumeRequest { branch, name: name.unwrap_or_default(), request: request_id()? };
    let control = context.control()?;
    let asked = control.call(|mut c| {
        let r = r.clone();
        async move { c.adopt_volume(r).await }
    });
    let id = asked.await?.id;
    Ok(done("cluster.adopt/1", format!("{found} is volume v{id} now")))
}

pub async fn discard(context: &Context, found: &str) -> Result<Output, CliError> {
    let branch = branch(found)?;
    if let Some(o) = context.confirm(&format!("erase {found} for good"), found)? {
        return Ok(o);
    }
    let r = v1::DiscardFoundRequest { branch, request: request_id()? };
    let control = context.control()?;
    let asked = control.call(|mut c| {
        let r = r.clone();
        async move { c.discard_found(r).await }
    });
    asked.await?;
    Ok(done("cluster.discard/1", format!("{found} is being erased")))
}

/// The table below that of replicas.
pub fn found(all: &[v1::FoundVolume]) -> (Vec<Value>, String) {
    let mut table = Table::new(&["found", "name", "size", "replicas", "can be adopted"]);
    let mut list = Vec::new();
    for f in all {
        let can = if f.waits.is_empty() { "yes".to_owned() } else { format!("no: {}", f.waits) };
        table.row(vec![format!("b{}", f.branch), f.name.clone(), bytes(f.size), f.replicas.to_string(), can]);
        let parent = (f.parent != 0).then(|| format!("b{}", f.parent));
        list.push(json!({
            "found": format!("b{}", f.branch), "name": f.name, "size": f.size, "parent": parent,
            "replicas": f.replicas, "waits": f.waits,
        }));
    }
    let text = if all.is_empty() { String::new() } else { table.text() };
    (list, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sound(dir: &Path) -> (PathBuf, Vec<u8>) {
        let head =
            Head { blockd_backup: FORMAT, cluster: "7".into(), name: "c".into(), taken_ms: 1, applied: 9 };
        let mut all = serde_json::to_vec(&head).unwrap();
        all.push(b'\n');
        all.extend([5; 3000]);
        let crc = crc32c::crc32c(&all);
        all.extend(3000_u64.to_le_bytes());
        all.extend(crc.to_le_bytes());
        let path = dir.join("b");
        std::fs::write(&path, &all).unwrap();
        (path, all)
    }

    #[test]
    fn only_a_whole_backup_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let (path, all) = sound(dir.path());
        let backup = read(&path).unwrap();
        assert_eq!((backup.length, backup.head.applied), (3000, 9));
        for cut in [0, 10, 100, all.len() - 1] {
            std::fs::write(&path, &all[..cut]).unwrap();
            assert_eq!(read(&path).err().unwrap().code, 1925, "cut at {cut}");
        }
        for flip in [all.len() / 2, all.len() - 14, all.len() - 1] {
            let mut torn = all.clone();
            torn[flip] ^= 1;
            std::fs::write(&path, &torn).unwrap();
            assert_eq!(read(&path).err().unwrap().code, 1925, "flipped at {flip}");
        }
        let line = all.iter().position(|b| *b == b'\n').unwrap();
        let newer =
            String::from_utf8_lossy(&all[..=line]).replace("\"blockd_backup\":1", "\"blockd_backup\":2");
        std::fs::write(&path, newer).unwrap();
        assert!(read(&path).err().unwrap().cause.contains("this blockctl knows"));
    }

    #[test]
    fn what_was_found_says_whether_it_can_be_adopted() {
        let f = |waits: &str| v1::FoundVolume {
            branch: 12,
            name: "web".into(),
            size: 1 << 30,
            parent: 0,
            replicas: 3,
            waits: waits.into(),
        };
        let (json, text) = found(&[f(""), f("drive x has not told")]);
        assert!(text.contains("b12") && text.contains("no: drive x has not told"), "{text}");
        assert_eq!(json[0]["found"], "b12");
        assert_eq!(branch("b12").unwrap(), 12);
        assert!(branch("web").is_err());
    }
}
