//! The calls to metad with which one device claims its volume, and checks that it still has it.

use super::credential::{Metad, Store};
use client::control::{Control, Rpc, request_id};
use errors::ErrorCode;
use grpc::v1::{self, StorageNode};
use kernel_devices::record::{Phase, Problem, Published, Record};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

fn refusal(code: ErrorCode, message: String, fix: &str) -> Problem {
    Problem::Refused {
        code: code.number(),
        exit_code: code.exit().into(),
        message,
        cause: String::new(),
        fix: fix.into(),
    }
}

/// Looks up the snapshot `VOLUME@SNAPSHOT`.
pub async fn find_snapshot(metad: &Metad, volume: &str, snapshot: &str) -> Result<v1::Snapshot, Problem> {
    let name = Some(v1::SnapshotName { volume: volume.into(), snapshot: snapshot.into() });
    Ok(metad.control.call(v1::ShowSnapshotRequest { name }, Rpc::show_snapshot).await?)
}

/// What metad reports about a device that is not fenced.
pub struct Standing {
    /// Whether the ticket in question is the current one. A snapshot needs none.
    pub has_ticket: bool,
    /// The volume's size in bytes. The node may not know it yet.
    pub size: u64,
    pub is_growing: bool,
    /// The new name of the device's snapshot, if that was renamed.
    pub renamed_to: Option<String>,
    /// The node of a migration's target. The target cannot read while this device uses the same node.
    pub wanted_node: Option<u32>,
}

/// One device, as metad knows it.
#[derive(Clone)]
pub struct Claimant {
    volume: String,
    mapping: u64,
    published: Published,
    /// The local sockets of the metads, which only the server of a share uses.
    metads: Vec<String>,
    /// Whether the device may have cached data.
    pub resume: bool,
}

impl Claimant {
    pub fn new(volume: &str, record: &Record, published: &Published) -> Claimant {
        let resume = record.phase != Phase::Starting;
        let metads = record.options.metads.clone();
        Claimant { volume: volume.into(), mapping: record.id, published: published.clone(), metads, resume }
    }

    pub fn is_read_only(&self) -> bool {
        self.published.snapshot.is_some()
    }

    pub fn export_name(&self, ticket: u64) -> String {
        match &self.published.snapshot {
            Some(snapshot) => format!("{}@{}", self.volume, snapshot.name),
            None => format!("{}:{ticket:016x}", self.volume),
        }
    }

    /// Makes further connections open the snapshot under its current name.
    pub fn follow_rename(&mut self, standing: Standing) {
        if let Some((snapshot, name)) = self.published.snapshot.as_mut().zip(standing.renamed_to) {
            snapshot.name = name;
        }
    }

    pub fn store(&self) -> Store {
        Store(self.published.credential.clone())
    }

    pub fn metad(&self, timeout: Duration) -> Result<Metad, Problem> {
        if self.published.is_share {
            return Ok(Metad { control: Control::new(self.metads.clone(), timeout)? });
        }
        Ok(self.store().metad(timeout)?)
    }

    /// Returns whether the device must fail all requests for good after this response of metad.
    pub fn is_fenced_by(&self, problem: &Problem) -> bool {
        let fencing = [ErrorCode::NOT_FOUND, ErrorCode::NOT_PUBLISHED, ErrorCode::CLAIM_LOST];
        self.resume
            && matches!(problem, Problem::Refused { code, .. } if fencing.contains(&ErrorCode::received(*code)))
    }

    async fn show(&self, metad: &Metad) -> Result<v1::Volume, Problem> {
        let request = v1::ShowVolumeRequest { name: self.volume.clone(), first_chunk: 0, chunk_limit: 0 };
        let volume = metad.control.call(request, Rpc::show_volume).await?.volume;
        volume.ok_or_else(|| Problem::Other("the cluster's response lacks the volume".into()))
    }

    /// Makes `ticket` the one that opens the volume.
    pub async fn claim(&self, metad: &Metad, ticket: u64) -> Result<(), Problem> {
        if self.is_read_only() {
            return Ok(());
        }
        loop {
            let mut request = self.request(ticket);
            if !self.resume {
                let Some(publication) = self.show(metad).await?.publication else {
                    let message =
                        format!("Volume {} is not published to host {}", self.volume, self.published.host);
                    return Err(refusal(
                        ErrorCode::NOT_PUBLISHED,
                        message,
                        "delete the pod, so that the volume is attached again",
                    ));
                };
                request.revision = Some(publication.revision);
            }
            match metad.control.call(request, Rpc::claim_volume).await {
                // The other host of a migration was added just now, or an earlier attempt has arrived late.
                Err(error) if error.is(ErrorCode::RECORD_CHANGED) => {}
                result => return Ok(result.map(drop)?),
            }
        }
    }

    fn request(&self, ticket: u64) -> v1::ClaimVolumeRequest {
        v1::ClaimVolumeRequest {
            name: self.volume.clone(),
            host: self.published.host.clone(),
            mapping: self.mapping,
            ticket,
            resume: self.resume,
            release: false,
            revision: None,
            request_id: request_id(),
        }
    }

    /// Fails unless the device has the claim, or unless its snapshot still exists under any name.
    pub async fn standing(&self, metad: &Metad, ticket: u64) -> Result<Standing, Problem> {
        let fenced =
            |message| Err(refusal(ErrorCode::CLAIM_LOST, message, "unmap the volume, and map it again"));
        if let Some(expected) = &self.published.snapshot {
            let request = v1::ListSnapshotsRequest { volume: self.volume.clone(), include_cold: false };
            let snapshots = metad.control.call(request, Rpc::list_snapshots).await?.snapshots;
            let Some(found) = snapshots.into_iter().find(|snapshot| snapshot.id == expected.id) else {
                return fenced(format!(
                    "snapshot {} was deleted, or has lost data",
                    self.export_name(ticket)
                ));
            };
            let renamed_to = found.name.map(|name| name.snapshot).filter(|name| *name != expected.name);
            return Ok(Standing {
                has_ticket: true,
                size: found.size,
                is_growing: false,
                renamed_to,
                wanted_node: None,
            });
        }
        let v1::Volume { publication, size, state, .. } = self.show(metad).await?;
        let publication = publication.unwrap_or_default();
        let (current, wanted_node) = match publication.target {
            Some(target) if target.mapping == self.mapping => (target.ticket, None),
            target if publication.mapping == self.mapping => {
                (publication.ticket, target.map(|target| target.node))
            }
            _ => {
                return fenced(format!(
                    "volume {} was taken from this device, or has changed behind it",
                    self.volume
                ));
            }
        };
        let is_growing = state == i32::from(v1::VolumeState::Growing);
        Ok(Standing { has_ticket: current == ticket, size, is_growing, renamed_to: None, wanted_node })
    }

    /// Tells metad that the device was removed, if another host may be waiting for that.
    pub async fn release(&self, metad: &Metad) -> Result<(), Problem> {
        if !self.show(metad).await?.publication.is_some_and(|publication| publication.migratable) {
            return Ok(());
        }
        let request = v1::ClaimVolumeRequest { release: true, ..self.request(0) };
        Ok(metad.control.call(request, Rpc::claim_volume).await.map(drop)?)
    }

    /// Checks that the export that `ticket` has opened may be used.
    pub async fn confirm(&self, metad: &Metad, ticket: u64) -> Result<(), Problem> {
        let standing = self.standing(metad, ticket).await?;
        if let Some(name) = standing.renamed_to {
            return Err(Problem::Other(format!(
                "the snapshot was renamed to {name} while it was being opened"
            )));
        }
        match standing.has_ticket {
            true => Ok(()),
            false => Err(Problem::Other("an earlier claim arrived late, and has replaced the ticket".into())),
        }
    }

    /// Returns the best node to connect to. `failed` lists the nodes that have failed, with the latest last.
    pub async fn choose_node(&self, metad: &Metad, failed: &[u32]) -> Result<StorageNode, Problem> {
        let v1::Volume { shares, session, publication, .. } = self.show(metad).await?;
        // The two devices of a migration need different nodes, so the other one's counts as having failed long ago.
        let taken =
            publication.filter(|publication| publication.migratable).and_then(
                |publication| match publication.mapping == self.mapping {
                    true => publication.target.map(|target| target.node),
                    false => session.map(|session| session.node),
                },
            );
        let failed =
            Vec::from_iter(taken.filter(|id| !failed.contains(id)).into_iter().chain(failed.iter().copied()));
        let nodes = metad.control.call(v1::DescribeStorageRequest {}, Rpc::describe_storage).await?.nodes;
        best_node(nodes, &shares, &failed, self.mapping).ok_or_else(|| {
            let message = format!("cannot open volume {}: no storage host accepts NBD over TCP", self.volume);
            refusal(
                ErrorCode::DEVICE_NOT_OPENED,
                message,
                "run `blockctl config set remote_nbd=on`; if that is on, see blockd's log",
            )
        })
    }
}

/// `seed` spreads the devices over nodes that are equally good.
fn best_node(
    mut nodes: Vec<StorageNode>,
    shares: &[v1::DriveShare],
    failed: &[u32],
    seed: u64,
) -> Option<StorageNode> {
    nodes.retain(|node| !node.nbd_address.is_empty());
    nodes.into_iter().min_by_key(|node| {
        let has_replica = shares.iter().any(|share| share.node == node.id);
        let spread = BuildHasherDefault::<DefaultHasher>::new().hash_one((seed, node.id));
        (!node.up, failed.iter().position(|id| *id == node.id), !has_replica, spread)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_with_replicas_come_first_and_failed_ones_take_turns() {
        let node =
            |id, up, address: &str| StorageNode { id, up, nbd_address: address.into(), ..Default::default() };
        let nodes =
            vec![node(1, false, "a:1"), node(2, true, ""), node(3, true, "c:1"), node(4, true, "d:1")];
        let shares = [1, 2, 4].map(|node| v1::DriveShare { node, ..Default::default() });
        for seed in 0..8 {
            let best = |failed: &[u32]| best_node(nodes.clone(), &shares, failed, seed).unwrap().id;
            assert_eq!([best(&[]), best(&[4]), best(&[4, 3]), best(&[3, 4])], [4, 3, 4, 3]);
        }
        assert_eq!(best_node(vec![node(2, true, "")], &shares, &[], 0), None);
    }
}
