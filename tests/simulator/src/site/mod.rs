//! A site of seven hosts and 48 volumes in simulated time: the latency of commits under load, and the speed of streams.
//!
//! The nodes, sessions, stores and metad are the production state machines. Only the [`Hardware`] is modelled, so the
//! figures show queueing, and are the same on every machine. They are not measurements of real hosts.
//! `docs/internals/simulator.md#the-site-in-simulated-time` lists the assumptions.

mod cluster;
mod guests;
mod hardware;
mod queues;

pub use hardware::{Cpu, Drive, Hardware, Network};
pub use queues::Frontend;

use crate::world::Failure;
use ::cluster::stored::{SettingSet, setting_set::Setting};
use cluster::HOSTS;
use guests::{Site, VOLUMES, Work, hosts_of, neighbor};
use proto::Span;

/// A measurement lasts as long as one link needs for this many bytes, after a quarter as many for warming up.
const MEASURED_BYTES: usize = 400 << 20;
/// The number of commits that are measured where no stream sets the duration.
const COMMITS: usize = 400;
/// A database's usual commit.
const COMMIT: Work = Work::Commit(8 << 10);

/// What happens on the site. The commits and the single stream are those of volume 0, whose guest is on host 0.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Case {
    /// Commits, and nothing else.
    Quiet,
    /// Commits beside a stream of writes to the same volume.
    SameVolume,
    /// Commits while their Linux guest writes a file back.
    Writeback(Frontend),
    /// Commits beside a checkpoint on the same volume, in requests of 64 KiB.
    Checkpoint,
    /// Commits of 128 KiB beside a stream of writes to the same volume.
    LargeCommits,
    /// Commits beside a stream of writes to a volume on the same hosts and slices.
    OtherVolume,
    /// Commits beside a stream of writes to a volume on the same hosts, but other shards.
    OtherShards,
    /// Commits while a volume on the same hosts and shards is read at full speed.
    PlainScan,
    /// The same with a compressed volume.
    CompressedScan,
    /// The same after a quarter of the volume's blocks have changed under a snapshot.
    FragmentedScan,
    /// Commits while their host reads a snapshot of the volume at full speed.
    LocalBackup,
    /// Commits while a host without a copy reads that snapshot.
    RemoteBackup,
    /// Commits while the copies of a dead host are rebuilt. Those in the pauses of the rebuild do not count.
    Rebuild,
    /// A stream of writes, and nothing else.
    StreamAlone,
    /// A stream of writes, during which the network fails silently between its two remote replicas.
    StreamWithCut,
    /// A stream of writes, while each other volume makes 25 small requests per second.
    StreamAmongLight,
    /// A stream of writes on each host, among lightly used volumes.
    AllWrite,
    /// A stream of reads on each host, among lightly used volumes.
    AllRead,
}

/// The results of a [`Case`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Figures {
    /// The median and the 99th percentile of the time for a write and a flush, if the case has commits.
    pub commit: Option<(Span, Span)>,
    /// The speed of all streams together, or of the rebuild between its pauses, in MB/s.
    pub rate: u64,
    /// The longest time in which no request of a stream has completed.
    pub stall: Span,
    /// The bytes that host 0 has sent, as a percentage of the streams' bytes.
    pub sent_percent: u64,
}

impl Case {
    /// All cases, each with its title.
    pub const ALL: [(Case, &str); 20] = [
        (Case::Quiet, "Commits on a quiet cluster"),
        (Case::SameVolume, "Commits beside a stream on the same volume"),
        (Case::Writeback(Frontend::Nbd), "Commits beside Linux's writeback, QEMU's NBD client"),
        (Case::Writeback(Frontend::LimitedNbd), "The same with the limits for Proxmox VE"),
        (Case::Writeback(Frontend::VhostUser), "The same with vhost-user-blk"),
        (Case::Checkpoint, "Commits beside a checkpoint in requests of 64 KiB"),
        (Case::LargeCommits, "Commits of 128 KiB beside a stream"),
        (Case::OtherVolume, "Commits beside a stream on another volume"),
        (Case::OtherShards, "The same, on other shards"),
        (Case::PlainScan, "Commits beside a scan of another volume"),
        (Case::CompressedScan, "The same, compressed"),
        (Case::FragmentedScan, "The same, changed under a snapshot"),
        (Case::LocalBackup, "Commits beside a backup on their host"),
        (Case::RemoteBackup, "Commits beside a backup on another host"),
        (Case::Rebuild, "Commits beside the rebuild of a host"),
        (Case::StreamAlone, "Sequential writes alone"),
        (Case::StreamWithCut, "The same while the link between two replicas fails"),
        (Case::StreamAmongLight, "Sequential writes beside 47 lightly used volumes"),
        (Case::AllWrite, "Seven hosts write"),
        (Case::AllRead, "Seven hosts read"),
    ];

    /// Runs the case on a new site.
    ///
    /// # Errors
    ///
    /// Fails if a request fails, if the site makes no progress, or if load alone costs a replica.
    pub fn try_measure(self, hardware: Hardware) -> Result<Figures, Failure> {
        std::panic::catch_unwind(|| self.measure(hardware)).map_err(|_| crate::run::last_assertion())
    }

    fn measure(self, hardware: Hardware) -> Figures {
        let mut site = Site::new(hardware);
        if self == Case::Rebuild {
            return measure_rebuild(site);
        }
        self.start(&mut site);
        let duration = match self {
            Case::AllWrite | Case::AllRead => hardware.network.time_for(MEASURED_BYTES / 4),
            // The usual time has fewer than 200 of these commits, so two outliers would decide their p99.
            Case::SameVolume | Case::OtherVolume | Case::OtherShards => {
                hardware.network.time_for(5 * MEASURED_BYTES)
            }
            _ => hardware.network.time_for(MEASURED_BYTES),
        };
        site.run(Span(duration.0 / 4));
        site.reset();
        let start = site.cluster.now;
        if self == Case::StreamWithCut {
            let [_, remote @ ..] = hosts_of(0);
            site.cluster.cut = Some(remote);
        }
        if self == Case::Quiet {
            site.run_until(|site| site.results.commits.len() == COMMITS);
        } else {
            site.run(duration);
        }
        assert_eq!(site.cluster.drops, 0, "load alone has cost a replica");
        let elapsed = site.cluster.now.since(start);
        figures(site, elapsed)
    }

    fn start(self, site: &mut Site) {
        let disks = Vec::from_iter((0..VOLUMES).map(|volume| site.attach(volume)));
        let (streams, work) = match self {
            Case::Quiet | Case::Rebuild => (Vec::new(), Work::WriteStream),
            Case::SameVolume
            | Case::LargeCommits
            | Case::StreamAlone
            | Case::StreamWithCut
            | Case::StreamAmongLight => (vec![disks[0]], Work::WriteStream),
            Case::Writeback(frontend) => (vec![disks[0]], Work::Writeback(frontend)),
            Case::Checkpoint => (vec![disks[0]], Work::Checkpoint),
            Case::OtherVolume => (vec![disks[neighbor(true)]], Work::WriteStream),
            Case::OtherShards => (vec![disks[neighbor(false)]], Work::WriteStream),
            Case::PlainScan | Case::CompressedScan | Case::FragmentedScan => {
                let volume = neighbor(true);
                site.fill(disks[volume]);
                match self {
                    Case::CompressedScan => site.compress(volume),
                    Case::FragmentedScan => site.fragment(volume, disks[volume]),
                    _ => {}
                }
                (vec![disks[volume]], Work::ReadStream)
            }
            Case::LocalBackup | Case::RemoteBackup => {
                site.fill(disks[0]);
                (vec![site.open_snapshot(0, if self == Case::LocalBackup { 0 } else { 2 })], Work::ReadStream)
            }
            Case::AllWrite => (disks[..HOSTS].to_vec(), Work::WriteStream),
            Case::AllRead => {
                disks[..HOSTS].iter().for_each(|&disk| site.fill(disk));
                (disks[..HOSTS].to_vec(), Work::ReadStream)
            }
        };
        match self {
            Case::StreamAlone | Case::StreamWithCut => {}
            Case::StreamAmongLight | Case::AllWrite | Case::AllRead => {
                disks[streams.len()..].iter().for_each(|&disk| site.start(disk, Work::Light));
            }
            Case::LargeCommits => site.start(disks[0], Work::Commit(128 << 10)),
            _ => site.start(disks[0], COMMIT),
        }
        for disk in streams {
            site.start(disk, work);
        }
    }
}

fn measure_rebuild(mut site: Site) -> Figures {
    const DEAD: usize = HOSTS - 1;
    let disk = site.attach(0);
    for volume in (0..VOLUMES).filter(|&volume| hosts_of(volume).contains(&DEAD)) {
        let disk = site.attach(volume);
        site.fill(disk);
    }
    site.cluster.apply(SettingSet { setting: Some(Setting::DownOut(5000)) });
    site.cluster.kill(DEAD);
    site.run(Span::secs(4));
    site.start(disk, COMMIT);
    site.bulk_read_within = Some(Span::millis(1));
    let before = site.cluster.bulk_read_time;
    site.run_until(|site| site.cluster.state.index().unhealthy.is_empty());
    // The rebuild has copied the bytes of the fills.
    let elapsed = Span(site.cluster.bulk_read_time.0 - before.0);
    figures(site, elapsed)
}

fn figures(site: Site, elapsed: Span) -> Figures {
    let mut commits = site.results.commits;
    commits.sort_unstable();
    let percentile = |percent: usize| commits.get(commits.len() * percent / 100).copied();
    Figures {
        commit: percentile(50).zip(percentile(99)),
        rate: site.results.bytes * 1000 / elapsed.0,
        stall: site.results.stall,
        sent_percent: site.cluster.bytes_sent[0] * 100 / site.results.bytes.max(1),
    }
}
