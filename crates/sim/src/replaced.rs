//! Drives that are gone for good, or are not what they were: one is lost with all that it had; one has older bytes than it had, as
//! after somebody put back a copy of it, or as if it had said that it had flushed what it had not.
//!
//! Kept within what is promised: two others have all that it had. The second kind metad finds out, and it serves nobody. Either
//! way the operator puts an empty drive in its place, and takes the old one out of the cluster.

use crate::counts::Fault;
use crate::effects::index_of;
use crate::faults::Ending;
use crate::net::HostIndex;
use crate::world::{Due, Phase, World};
use meta::AdminRequest;
use proto::{BranchId, ChunkIndex, Configuration, DriveId, Place, Span};
use store::format::FormatParams;
use store::medium::Medium;

/// The operator looks so often whether a step of it is done.
const AGAIN: Span = Span::millis(700);

impl World {
    /// Loses a drive, or rolls it back.
    pub fn drive_goes(&mut self, kind: Fault, host: HostIndex) -> bool {
        let disk = self.rng.index(self.hosts[host].disks.len());
        let d = &self.hosts[host].disks[disk];
        if !self.may_lose(host, d.id) {
            return false;
        }
        let older = d.image.clone();
        if kind == Fault::RolledBack && older.is_none() {
            return false;
        }
        self.cannot_be_relied_on(host);
        let back = Span::millis(self.rng.within(5, 3000));
        if kind == Fault::RolledBack {
            // A drive that was confirmed since the machine booted serves before metad has looked at it again.
            self.power_loss(host, back);
        } else {
            self.crash_for(host, back);
        }
        let after = match older.filter(|_| kind == Fault::RolledBack) {
            Some(older) => {
                let d = &mut self.hosts[host].disks[disk];
                d.medium = older;
                d.untrue = true;
                d.rotten.clear();
                // It starts, and is found out; or is taken away before.
                self.rng.within(1, 9000)
            }
            None => 1,
        };
        let drive = self.hosts[host].disks[disk].id;
        self.forget_held(drive);
        self.put(Span::millis(after), Due::End(Ending::Replaced { host, disk }));
        self.did(kind, host)
    }

    /// A drive flushes nothing any more, and says that it has. Where a guest is, if there is one: it comes back with its machine, and
    /// reads there.
    pub fn begins_to_lie(&mut self, host: HostIndex) -> bool {
        let volume = self.some_volume();
        let host = self.volumes[volume].present().map_or(host, |c| c.host);
        let disk = self.rng.index(self.hosts[host].disks.len());
        let d = &mut self.hosts[host].disks[disk];
        if !d.medium.is_volatile() || d.untrue || d.failing {
            return false;
        }
        d.medium.lie();
        let after = Span::millis(self.rng.within(100, 5000));
        self.put(after, Due::End(Ending::Betrayed { host, disk }));
        true
    }

    /// Its machine loses power: alone, or else it has not lied.
    pub fn is_betrayed(&mut self, host: HostIndex, disk: usize) {
        let id = self.hosts[host].disks[disk].id;
        // Who is cut off already is away too.
        let alone = self.may_lose(host, id) && self.phase == Phase::Faults && self.net.cuts().is_empty();
        let d = &mut self.hosts[host].disks[disk];
        if !alone {
            return d.medium.come_clean();
        }
        (d.betrayed, d.untrue) = (true, true);
        d.rotten.clear();
        self.did(Fault::LyingFlush, host);
        let back = self.rng.pick(&[100, 300, 1000, 4000]);
        let here = |v: &&usize| self.volumes[**v].present().is_some_and(|c| c.host == host);
        let guests: Vec<usize> = self.live().iter().filter(here).copied().collect();
        self.power_loss(host, Span::millis(back));
        for volume in guests {
            let after = Span::millis(back + self.rng.within(1, 20));
            self.put(after, Due::Attach { volume, host: Some(host), force: false });
        }
        self.forget_held(id);
        let after = Span::millis(back + self.rng.within(1, 9000));
        self.put(after, Due::End(Ending::Replaced { host, disk }));
    }
    /// Whom a drive has lied to finds out where two others are there to say so: nobody else goes away meanwhile.
    pub fn is_spared(&self, host: HostIndex) -> bool {
        self.somebody_lied() && !self.hosts[host].disks.iter().any(|d| d.betrayed)
    }
    /// It has not been replaced yet.
    pub fn somebody_lied(&self) -> bool {
        self.hosts.iter().flat_map(|h| &h.disks).any(|d| d.betrayed)
    }

    /// One at a time, in the whole cluster, and where nobody needs it.
    fn may_lose(&self, host: HostIndex, drive: DriveId) -> bool {
        let busy = self.hosts.iter().flat_map(|h| &h.disks).any(|d| d.failing || d.failed || d.untrue);
        let moved = self.metad.state.drives().values().any(|d| d.retired || d.stranger);
        let h = &self.hosts[host];
        self.metad.leads() && h.runs() && !h.stopped && !busy && !moved && self.has_good_others(drive)
    }

    /// Whatever this drive has, two others have too, and are well. Once there are no more faults, who lost power counts again as soon as
    /// a session has looked what it lacks.
    fn has_good_others(&self, drive: DriveId) -> bool {
        let calm = matches!(self.phase, Phase::Rest { .. });
        let whole = |place: (BranchId, ChunkIndex), c: &Configuration| {
            let well = |p: Place| self.hosts[index_of(p.node)].runs() && !self.in_doubt(p, place.0);
            calm && c.in_sync().filter(|m| m.place.drive != drive && well(m.place)).count() >= 2
        };
        let branches = self.metad.state.branches().keys();
        branches.flat_map(|b| self.metad.configurations(*b).into_iter().map(|c| (*b, c))).all(
            |(branch, (chunk, c))| {
                let last = c.member(drive).is_some_and(proto::Member::in_sync);
                let place = (branch, chunk);
                !last || self.sound_beside(drive, place, true) >= 2 || whole(place, &c)
            },
        )
    }

    /// An empty drive takes the place of what lies there. Its process must see it: it is started again.
    pub fn replace_drive(&mut self, host: HostIndex, disk: usize) {
        let d = &self.hosts[host].disks[disk];
        if d.betrayed && !self.has_good_others(d.id) {
            // It has been filled anew, and others were dropped since: now it is needed.
            return self.put(AGAIN, Due::End(Ending::Replaced { host, disk }));
        }
        self.crash_for(host, Span::millis(50));
        let (cluster, journal) = (self.metad.cluster(), Some(self.swarm.journal));
        let (node, d) = (self.hosts[host].id, &mut self.hosts[host].disks[disk]);
        let old = d.id;
        d.id = DriveId(old.0 + 10);
        d.medium = Medium::new(d.medium.size(), d.medium.is_volatile());
        let params = FormatParams { size: d.medium.size(), cluster, node, drive: d.id, journal };
        d.medium.format(&params).expect("the simulated drives can be formatted");
        (d.untrue, d.betrayed, d.image, d.astray) = (false, false, None, None);
        d.rotten.clear();
        let new = d.id;
        self.trace.note(self.now, || format!("{new} takes the place of {old}"));
        self.take_out(host, disk, old);
    }

    /// The next step of it, until metad knows the new drive, and no more of the old one.
    pub fn take_out(&mut self, host: HostIndex, disk: usize, old: DriveId) {
        let (node, d) = (self.hosts[host].id, &self.hosts[host].disks[disk]);
        let (drive, capacity) = (d.id, d.medium.size());
        let known = self.metad.state.drives();
        let request = match known.get(&old) {
            _ if !known.contains_key(&drive) => {
                AdminRequest::DriveAdd { node, drive, capacity, path: format!("/dev/sim{disk}") }
            }
            None => return,
            Some(_) if self.is_waited_for(old) => AdminRequest::DriveLost { drive: old },
            Some(o) if !o.retired => AdminRequest::DriveRetire { drive: old, retire: true },
            Some(_) => AdminRequest::DriveRemove { drive: old },
        };
        self.operator_asks(request);
        self.accept_losses();
        self.put(AGAIN, Due::End(Ending::TakenOut { host, disk, old }));
    }

    /// Restored metads wait for what this drive has, or for what it ought to have.
    fn is_waited_for(&self, drive: DriveId) -> bool {
        let gone = self.metad.state.recovery().is_some_and(|r| r.gone.contains(&drive));
        self.somebody_is_frozen().is_some() && !gone
    }

    /// All others have lost power before they knew that they have everything, and all are back: what only the lost drive could tell
    /// nobody will. metad refuses this for volumes that do not wait for it.
    fn accept_losses(&mut self) {
        let down = |id| self.metad.state.drive_down(id);
        let back = self.hosts.iter().all(|h| h.runs() && h.disks.iter().all(|d| !down(d.id)));
        if !back || !matches!(self.phase, Phase::Rest { .. }) {
            return;
        }
        let trashed = self.metad.state.trash().keys().map(|id| format!("@{id}"));
        let names: Vec<String> =
            self.live().into_iter().map(|v| self.volumes[v].name.clone()).chain(trashed).collect();
        for name in names {
            self.operator_asks(AdminRequest::VolumeAcceptLoss { name, reason: "its drive is lost".into() });
        }
    }

    /// Copies of drives as they are now, for who puts them back later.
    pub fn take_copies(&mut self, host: HostIndex) {
        if self.swarm.drives_go && self.phase == Phase::Faults {
            for d in self.hosts[host].disks.iter_mut().filter(|d| d.image.is_none() && !d.untrue) {
                d.image = Some(d.medium.clone());
            }
        }
    }
}
