//! Resolves the snapshots named in `blockd:changed:SNAPSHOT` metadata contexts to generations.
//!
//! NBD clients use these contexts to query the blocks that changed since a snapshot. A snapshot is comparable
//! only with a later view of the same branch. Any other snapshot is reported as nonexistent.

use event_loop::to_control::ChangeBases;
use proto::control::{MetaRefusal, MetaRequest, MetaResponse};
use proto::{BranchId, Generation};
use std::future::Future;

/// The view that an export or a snapshot presents: a branch up to a generation.
type View = (BranchId, Generation);

/// Looks up the export and then each snapshot through `call`. Returns `None` if metad is unavailable.
pub async fn resolve_bases<F: Future<Output = MetaResponse>>(
    export: &str,
    snapshots: &[String],
    call: impl Fn(MetaRequest) -> F,
) -> Option<ChangeBases> {
    // A ticket is checked when the export is opened.
    let export = export.split_once(':').map_or(export, |(volume, _)| volume);
    let volume = export.split_once('@').map_or(export, |(volume, _)| volume);
    let request = lookup_of(export);
    let none_found = ChangeBases { branch: BranchId(0), generations: vec![None; snapshots.len()] };
    let Some((branch, export_generation)) = view_in(call(request).await)? else { return Some(none_found) };
    let mut generations = Vec::with_capacity(snapshots.len());
    for s in snapshots {
        let base = view_in(call(lookup_of(&format!("{volume}@{s}"))).await)?;
        generations.push(base.filter(|(b, g)| *b == branch && *g < export_generation).map(|(_, g)| g));
    }
    Some(ChangeBases { branch, generations })
}

/// Extracts the view from a response. Returns `None` if metad is unavailable, and `Some(None)` if the name
/// does not exist.
fn view_in(response: MetaResponse) -> Option<Option<View>> {
    match response {
        MetaResponse::Snapshot(s) => Some(s.levels.first().map(|l| (l.branch, l.generation))),
        // The head of a volume is later than all its snapshots.
        MetaResponse::Volumes(v) => Some(v.first().map(|v| (v.branch, Generation(u32::MAX)))),
        MetaResponse::Refused(MetaRefusal::NoSuchVolume | MetaRefusal::NoSuchSnapshot) => Some(None),
        _ => None,
    }
}

/// Returns the request that looks up `VOLUME` or `VOLUME@SNAPSHOT`.
pub fn lookup_of(name: &str) -> MetaRequest {
    match name.split_once('@') {
        Some((volume, snapshot)) => {
            MetaRequest::Snapshot { volume: volume.into(), snapshot: snapshot.into(), view: None }
        }
        None => MetaRequest::Volumes { name: Some(name.into()) },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::control::{SnapshotInfo, VolumeSummary};
    use proto::{Geometry, Level, VolumeId};

    fn geometry() -> Geometry {
        Geometry { size: 1 << 30, chunk_shift: 28 }
    }

    /// A fake metad. Volume `v` is on branch 2. Its snapshot `old` is on branch 1, and `a` and `b` are on
    /// branch 2.
    async fn metad(request: MetaRequest) -> MetaResponse {
        let snapshot = |branch, generation| {
            let level = Level { branch: BranchId(branch), generation: Generation(generation), size: 1 << 30 };
            MetaResponse::Snapshot(Box::new(SnapshotInfo {
                id: 1,
                keys: None,
                volume: VolumeId(1),
                geometry: geometry(),
                levels: vec![level],
            }))
        };
        match request {
            MetaRequest::Volumes { name } if name.as_deref() == Some("v") => {
                MetaResponse::Volumes(vec![VolumeSummary {
                    volume: VolumeId(1),
                    branch: BranchId(2),
                    name: "v".into(),
                    geometry: geometry(),
                    ready: true,
                }])
            }
            MetaRequest::Volumes { .. } => MetaResponse::Volumes(vec![]),
            MetaRequest::Snapshot { volume, snapshot: s, .. } if volume == "v" => match s.as_str() {
                "old" => snapshot(1, 3),
                "a" => snapshot(2, 4),
                "b" => snapshot(2, 6),
                "silent" => MetaResponse::Unavailable,
                _ => MetaResponse::Refused(MetaRefusal::NoSuchSnapshot),
            },
            _ => MetaResponse::Refused(MetaRefusal::NoSuchVolume),
        }
    }

    async fn generations(export: &str, snapshots: &[&str]) -> Option<Vec<Option<u32>>> {
        let snapshots: Vec<String> = snapshots.iter().map(|s| (*s).to_owned()).collect();
        let bases = resolve_bases(export, &snapshots, metad).await?;
        Some(bases.generations.iter().map(|g| g.map(|g| g.0)).collect())
    }

    #[tokio::test]
    async fn only_older_snapshots_of_the_same_branch_are_offered() {
        let all = ["old", "a", "b", "none"];
        assert_eq!(generations("v", &all).await, Some(vec![None, Some(4), Some(6), None]));
        assert_eq!(generations("v@b", &all).await, Some(vec![None, Some(4), None, None]));
        assert_eq!(generations("v@a", &all).await, Some(vec![None; 4]));
        assert_eq!(generations("w", &all).await, Some(vec![None; 4]));
        assert_eq!(generations("v@gone", &["a"]).await, Some(vec![None]));
        assert_eq!(generations("v", &["a", "silent"]).await, None);
    }
}
