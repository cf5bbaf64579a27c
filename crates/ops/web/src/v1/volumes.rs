//! Reads volumes, their snapshots and clones, and the trash.

use super::types::{Activity, Resync, node_name};
use super::{convert, non_empty};
use crate::app::{App, Shared};
use crate::auth::{By, Caller};
use crate::error::{Error, Result};
use api::v1;
use axum::Json;
use axum::extract::{Path, Query, State};
use client::control::Rpc;
use client::selector::Selector;
use proto::DriveId;
use proto::control::health::STALL_AFTER;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use utoipa::{IntoParams, ToSchema};

const PAGE_DEFAULT: usize = 100;
const PAGE_MAX: usize = 1000;
/// The number of volumes whose snapshots a tree includes. Each costs a request to the leader.
const TREE_VOLUMES_MAX: usize = 32;

/// The key by which volumes are sorted. `latency` is the 99th percentile or the age of the oldest request, whichever
/// is higher. `state` ranks stalled volumes first, and the others by their unhealthy chunks.
#[derive(Clone, Copy, Default, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum Sort {
    #[default]
    Name,
    State,
    Size,
    Used,
    Iops,
    Throughput,
    Latency,
}

/// A subset of the volumes.
#[derive(Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum Filter {
    Attached,
    Detached,
    Unhealthy,
}

#[derive(Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct VolumesQuery {
    /// Return only volumes whose name contains this text, in any case.
    search: Option<String>,
    /// Return only volumes in this condition.
    #[param(inline)]
    filter: Option<Filter>,
    /// Return only volumes whose labels meet all these conditions, such as `env=prod,!keep`.
    selector: Option<String>,
    /// Names ascend, and all other keys descend. Equal volumes are sorted by name.
    #[param(inline)]
    sort: Option<Sort>,
    /// Reverses the order.
    reverse: Option<bool>,
    /// The number of volumes to skip.
    offset: Option<usize>,
    /// The number of volumes to return. The default is 100, and the maximum 1,000.
    limit: Option<usize>,
}

/// One page of the list of volumes.
#[derive(Serialize, ToSchema)]
pub struct Volumes {
    /// The number of volumes that match, on all pages.
    total: usize,
    volumes: Vec<VolumeSummary>,
}

/// A volume in a list.
#[derive(Serialize, ToSchema)]
struct VolumeSummary {
    name: String,
    id: u64,
    size_bytes: u64,
    /// The estimated space of one copy, including snapshots. Null while it is unknown.
    used_bytes: Option<u64>,
    copies: u32,
    /// `healthy`, `degraded`, `creating` or `growing`.
    state: String,
    unhealthy_chunks: u32,
    class: Option<String>,
    labels: BTreeMap<String, String>,
    encrypted: bool,
    hold: Option<Hold>,
    /// The node on which a guest is attached.
    attached: Option<String>,
    #[serde(flatten)]
    activity: Activity,
}

/// The reason why no guest can open a volume.
#[derive(Serialize, ToSchema)]
struct Hold {
    /// Such as `standby`, `cold` or `restoring`.
    kind: String,
    /// Completes the sentence "Volume NAME is ...".
    reason: String,
}

impl From<v1::Hold> for Hold {
    fn from(v1::Hold { kind, reason }: v1::Hold) -> Hold {
        Hold { kind, reason }
    }
}

/// Searches, sorts and pages `all`, which is sorted by name.
fn select(all: &[v1::VolumeSummary], sample: &v1::ClusterSample, query: &VolumesQuery) -> Volumes {
    let busy: BTreeMap<&str, _> = sample.volumes.iter().map(|volume| (&*volume.name, volume)).collect();
    let search = query.search.as_deref().unwrap_or_default().to_lowercase();
    let waited_ms =
        |volume: &v1::VolumeSummary| busy.get(&*volume.name).map_or(0, |volume| volume.oldest_request_ms);
    let is_stalled = |volume: &v1::VolumeSummary| waited_ms(volume) >= STALL_AFTER.as_millis();
    let matches = |volume: &&v1::VolumeSummary| {
        let passes = query.filter.is_none_or(|filter| match filter {
            Filter::Attached => volume.attached_node != 0,
            Filter::Detached => volume.attached_node == 0,
            Filter::Unhealthy => volume.state != "healthy" || is_stalled(volume),
        });
        passes && (search.is_empty() || volume.name.to_lowercase().contains(&search))
    };
    let key = |volume: &v1::VolumeSummary| {
        let io = busy.get(&*volume.name).and_then(|volume| volume.io).unwrap_or_default();
        match query.sort.unwrap_or_default() {
            Sort::Name => 0.0,
            Sort::State if is_stalled(volume) => f64::MAX,
            Sort::State => f64::from(volume.unhealthy_chunks) + f64::from(volume.state != "healthy"),
            Sort::Size => volume.size as f64,
            Sort::Used => volume.used.unwrap_or(0) as f64,
            Sort::Iops => io.iops(),
            Sort::Throughput => io.bytes_per_second(),
            Sort::Latency => io.p99_latency_seconds.max(waited_ms(volume) as f64 / 1000.0),
        }
    };
    let mut found: Vec<_> = all.iter().filter(matches).map(|volume| (key(volume), volume)).collect();
    found.sort_by(|(a, _), (b, _)| b.total_cmp(a));
    if query.reverse == Some(true) {
        found.reverse();
    }
    let page =
        found.iter().skip(query.offset.unwrap_or(0)).take(query.limit.unwrap_or(PAGE_DEFAULT).min(PAGE_MAX));
    let volumes = page.map(|(_, volume)| VolumeSummary {
        name: volume.name.clone(),
        id: volume.id,
        size_bytes: volume.size,
        used_bytes: volume.used,
        copies: volume.copies,
        state: volume.state.clone(),
        unhealthy_chunks: volume.unhealthy_chunks,
        class: non_empty(&volume.class),
        labels: volume.labels.clone().into_iter().collect(),
        encrypted: volume.encrypted,
        hold: volume.hold.clone().map(Hold::from),
        attached: (volume.attached_node != 0).then(|| node_name(sample, volume.attached_node)),
        activity: busy.get(&*volume.name).map(|volume| Activity::from(*volume)).unwrap_or_default(),
    });
    Volumes { total: found.len(), volumes: volumes.collect() }
}

/// Lists volumes with their current I/O.
#[utoipa::path(
    get, path = "/api/v1/volumes", params(VolumesQuery),
    responses((status = 200, description = "One page of the volumes", body = Volumes))
)]
pub async fn list_volumes(
    State(app): Shared,
    caller: By,
    Query(query): Query<VolumesQuery>,
) -> Result<Json<Volumes>> {
    let (mut volumes, sample) = (app.volumes().await?, app.sample().await?);
    let project = caller.token.rights().and_then(|rights| rights.project);
    let selector = query.selector.as_deref().map(str::parse::<Selector>).transpose();
    let selector = selector.map_err(|error| Error::malformed(error.to_string()))?;
    if project.is_some() || selector.is_some() {
        let is_wanted = |volume: &&v1::VolumeSummary| {
            project.as_deref().is_none_or(|project| proto::names::project_of(&volume.name) == Some(project))
                && selector.as_ref().is_none_or(|selector| selector.matches(volume))
        };
        volumes = volumes.iter().filter(is_wanted).cloned().collect();
    }
    Ok(Json(select(&volumes, &sample, &query)))
}

/// A volume in detail.
#[derive(Serialize, ToSchema)]
pub struct Volume {
    name: String,
    id: u64,
    /// `healthy`, `degraded`, `creating` or `growing`.
    state: String,
    size_bytes: u64,
    /// The estimated space of one copy, including snapshots. Null while it is unknown.
    used_bytes: Option<u64>,
    chunk_bytes: u64,
    chunk_count: u32,
    copies: u32,
    /// The number of in-sync replicas that a write requires.
    min_in_sync: u32,
    /// The lowest number of in-sync replicas of any chunk.
    lowest_in_sync: u32,
    unhealthy_chunks: u32,
    unhealthy_since_ms: Option<u64>,
    created_ms: u64,
    /// For a clone, the volume or snapshot from which unwritten blocks are read. Empty otherwise.
    parent: String,
    /// The names of its snapshots, oldest first.
    snapshots: Vec<String>,
    /// The names of its snapshot policies.
    policies: Vec<String>,
    /// The hosts of a container orchestrator that may use it.
    published_to: Vec<String>,
    class: Option<String>,
    labels: BTreeMap<String, String>,
    encrypted: bool,
    /// The id of its data key. Null if it is not encrypted.
    key: Option<String>,
    /// Whether it is encrypted, and still reads blocks from an unencrypted parent.
    inherits_plaintext: bool,
    hold: Option<Hold>,
    session: Option<Session>,
    placement: Vec<Placement>,
    faults: Vec<Fault>,
    resync: Resync,
    #[serde(flatten)]
    activity: Activity,
}

/// The single writer of a volume.
#[derive(Serialize, ToSchema)]
struct Session {
    node: String,
    node_up: bool,
    /// `guest` if the volume is attached, or `maintenance`.
    kind: String,
    since_ms: u64,
    /// The reason why I/O is blocked. Empty if it is not.
    waiting: String,
}

/// The replicas of a volume on one drive.
#[derive(Serialize, ToSchema)]
struct Placement {
    node: String,
    drive: String,
    path: String,
    /// The drive's `state`.
    drive_state: String,
    chunks: u32,
}

/// Replicas on one drive that are not in-sync, or the reason why the volume is frozen.
#[derive(Serialize, ToSchema)]
struct Fault {
    node: String,
    drive: String,
    chunks: u32,
    reason: String,
    since_ms: Option<u64>,
    /// The recovery in progress.
    action: String,
}

/// Returns a volume with its attachment and its replicas.
#[utoipa::path(
    get, path = "/api/v1/volumes/{volume}", params(("volume" = String, Path)),
    responses((status = 200, description = "The volume", body = Volume))
)]
pub async fn show_volume(State(app): Shared, caller: By, Path(name): Path<String>) -> Result<Json<Volume>> {
    let request = v1::ShowVolumeRequest { name, first_chunk: 0, chunk_limit: 0 };
    let volume = app.call_as(&caller, request, Rpc::show_volume).await?.volume.unwrap_or_default();
    let sample = app.sample().await?;
    let placement = volume.shares.iter().map(|share| {
        let drive =
            sample.drives.iter().filter_map(|sample| sample.drive.as_ref()).find(|d| d.id == share.drive);
        let v1::Drive { path, state: drive_state, .. } = drive.cloned().unwrap_or_default();
        let (node, drive) = (node_name(&sample, share.node), DriveId(share.drive).to_string());
        Placement { node, drive, path, drive_state, chunks: share.chunks }
    });
    let faults = volume.faults.into_iter().map(|fault| {
        let v1::Fault { node_name: node, drive, chunks, reason, since_ms, action, .. } = fault;
        Fault { node, drive: DriveId(drive).to_string(), chunks, reason, since_ms, action }
    });
    let session = volume.session.map(|session| Session {
        kind: if session.kind() == v1::SessionKind::Maintenance { "maintenance" } else { "guest" }.into(),
        node: session.node_name,
        node_up: session.node_up,
        since_ms: session.since_ms,
        waiting: session.wait_reason,
    });
    let resync = volume.resync.unwrap_or_default();
    Ok(Json(Volume {
        activity: sample
            .volumes
            .iter()
            .find(|busy| busy.name == volume.name)
            .map(Activity::from)
            .unwrap_or_default(),
        name: volume.name,
        id: volume.id,
        state: volume.state,
        size_bytes: volume.size,
        used_bytes: volume.used,
        chunk_bytes: volume.chunk_bytes,
        chunk_count: volume.chunks,
        copies: volume.copies,
        min_in_sync: volume.min_in_sync,
        lowest_in_sync: volume.lowest_in_sync,
        unhealthy_chunks: volume.unhealthy_chunks,
        unhealthy_since_ms: volume.unhealthy_since_ms,
        created_ms: volume.created_ms,
        parent: volume.parent,
        snapshots: volume.snapshots,
        policies: volume.policies,
        published_to: volume.publication.map(|publication| publication.hosts).unwrap_or_default(),
        class: non_empty(&volume.class),
        labels: volume.labels.into_iter().collect(),
        encrypted: !volume.key.is_empty(),
        key: non_empty(&volume.key),
        inherits_plaintext: volume.inherits_plaintext,
        hold: volume.hold.map(Hold::from),
        session,
        placement: placement.collect(),
        faults: faults.collect(),
        resync: Resync { left_bytes: resync.left_bytes, rate: resync.rate },
    }))
}

/// A list of snapshots, oldest first.
#[derive(Serialize, ToSchema)]
pub struct Snapshots {
    snapshots: Vec<Snapshot>,
}

/// A read-only, point-in-time state of a volume.
#[derive(Serialize, ToSchema)]
pub struct Snapshot {
    /// `VOLUME@SNAPSHOT`.
    name: String,
    volume: String,
    snapshot: String,
    id: String,
    size_bytes: u64,
    /// False while the snapshot is being created.
    sealed: bool,
    created_ms: u64,
    labels: BTreeMap<String, String>,
    /// The names of the clones that depend on it.
    clones: Vec<String>,
    /// The snapshot cannot be deleted before this time.
    protect_until_ms: Option<u64>,
    /// The policy that has created it.
    policy: Option<String>,
}

impl From<&v1::Snapshot> for Snapshot {
    fn from(message: &v1::Snapshot) -> Snapshot {
        let v1::SnapshotName { volume, snapshot } = message.name.clone().unwrap_or_default();
        Snapshot {
            name: format!("{volume}@{snapshot}"),
            volume,
            snapshot,
            id: hex::encode(&message.id),
            size_bytes: message.size,
            sealed: message.sealed,
            created_ms: message.created_ms,
            labels: message.labels.iter().map(|label| (label.key.clone(), label.value.clone())).collect(),
            clones: message.clones.clone(),
            protect_until_ms: Some(message.protect_until_ms).filter(|until| *until != 0),
            policy: non_empty(&message.policy),
        }
    }
}

async fn snapshots_of(app: &App, caller: &Caller, volume: String) -> Result<Vec<Snapshot>> {
    // The leader would list the snapshots of all volumes.
    if volume.is_empty() {
        return Err(Error::malformed("the path has no volume name"));
    }
    Ok(convert(
        &app.call_as(caller, v1::ListSnapshotsRequest { volume }, Rpc::list_snapshots).await?.snapshots,
    ))
}

/// Lists the snapshots of a volume.
#[utoipa::path(
    get, path = "/api/v1/volumes/{volume}/snapshots", params(("volume" = String, Path)),
    responses((status = 200, description = "The snapshots", body = Snapshots))
)]
pub async fn list_snapshots(
    State(app): Shared,
    caller: By,
    Path(volume): Path<String>,
) -> Result<Json<Snapshots>> {
    Ok(Json(Snapshots { snapshots: snapshots_of(&app, &caller, volume).await? }))
}

/// A volume and its descendants. To walk the tree, look up each of a snapshot's `clones` in `volumes`.
#[derive(Serialize, ToSchema)]
pub struct Tree {
    /// The snapshots of each volume, by its name. Clones in the trash are absent. The value is null for the clones
    /// beyond the nearest 31, whose own trees have their snapshots.
    volumes: BTreeMap<String, Option<Vec<Snapshot>>>,
}

/// Returns the snapshots of a volume, their clones, the snapshots of those, and so on.
#[utoipa::path(
    get, path = "/api/v1/volumes/{volume}/tree", params(("volume" = String, Path)),
    responses((status = 200, description = "The tree", body = Tree))
)]
pub async fn show_tree(State(app): Shared, caller: By, Path(root): Path<String>) -> Result<Json<Tree>> {
    let live = app.volumes().await?;
    let (mut volumes, mut pending) = (BTreeMap::new(), VecDeque::from([root]));
    while let Some(name) = pending.pop_front() {
        let mut snapshots = None;
        if volumes.len() < TREE_VOLUMES_MAX {
            snapshots = Some(snapshots_of(&app, &caller, name.clone()).await?);
        }
        for clone in snapshots.iter().flatten().flat_map(|snapshot| &snapshot.clones) {
            if live.binary_search_by(|volume| volume.name.cmp(clone)).is_ok() && !volumes.contains_key(clone)
            {
                pending.push_back(clone.clone());
            }
        }
        volumes.insert(name, snapshots);
    }
    Ok(Json(Tree { volumes }))
}

/// The contents of the trash, most recently deleted first.
#[derive(Serialize, ToSchema)]
pub struct Trash {
    volumes: Vec<TrashedVolume>,
}

/// A deleted volume that can be restored.
#[derive(Serialize, ToSchema)]
struct TrashedVolume {
    /// The volume's id, such as `v12`.
    id: String,
    name: String,
    size_bytes: u64,
    snapshots: u32,
    trashed_ms: u64,
    /// When the volume will be erased, unless clones still depend on it.
    retained_until_ms: u64,
    clones: Vec<String>,
}

/// Lists the volumes in the trash.
#[utoipa::path(get, path = "/api/v1/trash", responses((status = 200, description = "The trash", body = Trash)))]
pub async fn list_trash(State(app): Shared, caller: By) -> Result<Json<Trash>> {
    let trash = app.call_as(&caller, v1::ListTrashRequest {}, Rpc::list_trash).await?;
    let volumes = trash.volumes.into_iter().map(|volume| TrashedVolume {
        id: format!("v{}", volume.id),
        name: volume.name,
        size_bytes: volume.size,
        snapshots: volume.snapshots,
        trashed_ms: volume.trashed_ms,
        retained_until_ms: volume.until_ms,
        clones: volume.clones,
    });
    Ok(Json(Trash { volumes: volumes.collect() }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_are_searched_filtered_sorted_and_paged() {
        let volume = |name: &str, attached_node| v1::VolumeSummary {
            name: name.into(),
            attached_node,
            ..Default::default()
        };
        let all = [volume("DB", 1), volume("a", 0), volume("db2", 0), volume("web", 2)];
        let io = Some(v1::IoRates { write_iops: 5.0, ..Default::default() });
        let busy = v1::VolumeSample { name: "web".into(), io, ..Default::default() };
        let stalled = v1::VolumeSample { name: "db2".into(), oldest_request_ms: 6000, ..Default::default() };
        let sample = v1::ClusterSample { volumes: vec![busy, stalled], ..Default::default() };
        let listed = |query: &str| {
            let query = Query::try_from_uri(&format!("/?{query}").parse().unwrap()).unwrap();
            let Volumes { total, volumes } = select(&all, &sample, &query);
            format!("{total}: {}", Vec::from_iter(volumes.into_iter().map(|volume| volume.name)).join(" "))
        };
        assert_eq!(listed("sort=iops"), "4: web DB a db2");
        assert_eq!(listed("sort=latency"), "4: db2 DB a web");
        assert_eq!(listed("sort=state"), "4: db2 DB a web");
        assert_eq!(listed("search=dB&reverse=true"), "2: db2 DB");
        assert_eq!(listed("filter=attached"), "2: DB web");
        assert_eq!(listed("offset=1&limit=2"), "4: a db2");
        assert_eq!(listed("offset=9"), "4: ");
    }
}
