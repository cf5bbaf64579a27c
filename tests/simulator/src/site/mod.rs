//! A site of seven hosts and 48 volumes in simulated time: the latency of commits under load, and the speed of streams.
//!
//! The nodes, sessions, stores and metad are the production state machines. Only the [`Hardware`] is modelled, so the
//! figures show queueing, and are the same on every machine. They are not measurements of real hosts.
//! `docs/internals/simulator.md#the-site-in-simulated-time` lists the assumptions.

mod cluster;
mod guests;
mod hardware;

pub use hardware::{Cpu, Drive, Hardware, Network};

use crate::world::Failure;
use ::cluster::stored::{SettingSet, setting_set::Setting};
use cluster::HOSTS;
use guests::{Site, VOLUMES, Work, hosts_of};
use proto::Span;

/// A measurement lasts as long as one link needs for this many bytes, after a quarter as many for warming up.
const MEASURED_BYTES: usize = 400 << 20;
/// The number of commits that are measured where no stream sets the duration.
const COMMITS: usize = 400;

/// What happens on the site. The commits and the single stream are those of volume 0, whose guest is on host 0.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Case {
    /// Commits, and nothing else.
    Quiet,
    /// Commits beside a stream of writes to the same volume.
    SameVolume,
    /// Commits beside a stream of writes to a volume on the same hosts and slices.
    OtherVolume,
    /// Commits beside a stream of writes to a volume on the same hosts, but other shards.
    OtherShards,
    /// Commits while their host reads a snapshot of the volume at full speed.
    LocalBackup,
    /// Commits while a host without a copy reads that snapshot.
    RemoteBackup,
    /// Commits while the copies of a dead host are rebuilt. Those in the pauses of the rebuild do not count.
    Rebuild,
    /// A stream of writes, and nothing else.
    StreamAlone,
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
    /// The median and the 99th percentile of the time for a write of 8 KiB and a flush, if the case has commits.
    pub commit: Option<(Span, Span)>,
    /// The speed of all streams together, or of the rebuild between its pauses, in MB/s.
    pub rate: u64,
}

impl Case {
    /// All cases, each with its title.
    pub const ALL: [(Case, &str); 11] = [
        (Case::Quiet, "Commits on a quiet cluster"),
        (Case::SameVolume, "Commits beside a stream on the same volume"),
        (Case::OtherVolume, "Commits beside a stream on another volume"),
        (Case::OtherShards, "The same, on other shards"),
        (Case::LocalBackup, "Commits beside a backup on their host"),
        (Case::RemoteBackup, "Commits beside a backup on another host"),
        (Case::Rebuild, "Commits beside the rebuild of a host"),
        (Case::StreamAlone, "Sequential writes alone"),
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
            _ => hardware.network.time_for(MEASURED_BYTES),
        };
        site.run(Span(duration.0 / 4));
        site.reset();
        let start = site.cluster.now;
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
        let streams = match self {
            Case::Quiet | Case::Rebuild => Vec::new(),
            Case::SameVolume | Case::StreamAlone | Case::StreamAmongLight => vec![disks[0]],
            Case::OtherVolume => vec![disks[4 * HOSTS]],
            Case::OtherShards => vec![disks[site.volume_on_other_shards()]],
            Case::LocalBackup | Case::RemoteBackup => {
                site.fill(disks[0]);
                vec![site.open_snapshot(0, if self == Case::LocalBackup { 0 } else { 2 })]
            }
            Case::AllWrite => disks[..HOSTS].to_vec(),
            Case::AllRead => {
                disks[..HOSTS].iter().for_each(|&disk| site.fill(disk));
                disks[..HOSTS].to_vec()
            }
        };
        match self {
            Case::StreamAlone => {}
            Case::StreamAmongLight | Case::AllWrite | Case::AllRead => {
                disks[streams.len()..].iter().for_each(|&disk| site.start(disk, Work::Light));
            }
            _ => site.start(disks[0], Work::Commit),
        }
        let reads = matches!(self, Case::LocalBackup | Case::RemoteBackup | Case::AllRead);
        for disk in streams {
            site.start(disk, if reads { Work::ReadStream } else { Work::WriteStream });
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
    site.start(disk, Work::Commit);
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
    Figures { commit: percentile(50).zip(percentile(99)), rate: site.results.bytes * 1000 / elapsed.0 }
}
