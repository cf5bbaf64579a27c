//! Crashes on a copy of the drive, so that one walk can crash at each of its writes.

use super::world::World;
use crate::common::mount_params;
use fake_drive::Medium;
use proto::message::View;
use proto::{Payload, Time};
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use store::format::superblock::Superblock;
use store::layout::Layout;
use store::{Effect, Event, MountParams, Store, inspect};

/// Mounts a drive whose I/O completes immediately.
pub fn mount(medium: &mut Medium, params: MountParams) -> Result<Store, String> {
    let mut store = Store::new(params);
    loop {
        while let Some(effect) = store.poll() {
            match effect {
                Effect::Io { io, op } => medium.submit(io, op),
                Effect::Failed(failure) => return Err(format!("the mount failed: {failure}")),
                _ => {}
            }
        }
        let oldest = medium.in_flight().next();
        match oldest {
            Some(io) => store.handle(params.now, Event::Io { io, result: medium.complete(io) }),
            None if store.is_mounted() => return Ok(store),
            None if store.next_wake() == Time::NEVER => return Err("the mount hangs".into()),
            None => store.handle(store.next_wake(), Event::Wake),
        }
    }
}

/// Damages one copy of a superblock, a log page or a checksum page, provided that the other copy is intact.
pub fn damage_metadata(medium: &mut Medium, rng: &mut impl RngExt) {
    let Ok((_, superblock)) =
        inspect::superblock(&mut |offset, blocks| Ok::<_, ()>(medium.get(offset, blocks)))
    else {
        return;
    };
    let Superblock { layout, log_tail, log_end, .. } = superblock;
    let log_page = (log_tail.index + rng.random_range(0..=log_end.position - log_tail.position) as u32)
        % layout.log_pages();
    let checksum_page = rng.random_range(0..layout.extents) / 64;
    let kind = rng.random_range(0..3);
    let copies = [0, 1].map(|copy| {
        [
            Layout::superblock(copy),
            layout.log_page(log_page, copy).0,
            layout.checksum_page(checksum_page, copy),
        ][kind]
    });
    let [Some(first), Some(second)] = copies.map(|offset| store::view::ReadPage::read_page(medium, offset))
    else {
        return;
    };
    if first == second || [first, second].iter().all(|page| Superblock::decode(page.bytes()).is_some()) {
        let offset = copies[rng.random_range(0..2)];
        medium.replace(offset, &Payload::copy_of(&[0x77; 4096]));
        if rng.random() {
            medium.make_unreadable(offset);
        }
    }
}

impl World {
    /// Checks what a power loss would leave now. It may also destroy all sectors in flight, and one more of the metadata.
    pub fn probe_crash(&mut self) -> Result<(), String> {
        if !self.mounted || !self.settled || !self.replicas.created || self.replicas.deleting.is_some() {
            return Ok(());
        }
        let mut rng = Xoshiro256PlusPlus::from_rng(&mut self.rng);
        let mut medium = self.medium.clone();
        let in_flight = medium.sectors_in_flight();
        medium.power_loss(&mut |bound| rng.random_range(0..bound));
        if rng.random_ratio(1, 3) {
            in_flight
                .into_iter()
                .for_each(|offset| _ = medium.replace(offset, &Payload::copy_of(&[0x66; 4096])));
        }
        damage_metadata(&mut medium, &mut rng);
        let params = MountParams {
            volatile_cache: self.reports_cache(),
            ..mount_params(medium.size(), self.boot + 1, 1000)
        };
        let store = mount(&mut medium, params)?;

        let real = (std::mem::replace(&mut self.store, store), std::mem::replace(&mut self.medium, medium));
        self.store.check();
        if self.store.usage().skipped_merges > 0 {
            return Err("the mount could not replay a merge".into());
        }
        self.check_data_zone()?;
        self.check_views(true)?;
        let content = self.content(View::Head)?;
        if content.len() != (super::world::CHUNKS * super::world::BLOCKS) as usize {
            return Err("a replica was lost".into());
        }
        for (at, value) in content {
            self.model.allows(at, View::Head, value, true)?;
        }
        (self.store, self.medium) = real;
        Ok(())
    }
}
