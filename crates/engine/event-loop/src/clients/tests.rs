//! Tests of the client records. They call [`Clients`] directly, and pass in the time and the results of saves.

use super::*;
use proto::{BranchId, Epoch, Generation};
use std::os::unix::net::UnixStream;

const BOOT: [u8; 16] = [1; 16];

fn disk(epoch: u32) -> Disk {
    Disk {
        point: ResumePoint::Volume { branch: BranchId(1), epoch: Epoch(epoch) },
        size: 4096,
        read_only: false,
    }
}

fn key(client: ClientId) -> Key {
    Key::of_guest(client, "v".into())
}

fn remote() -> Key {
    key(ClientId::User { name: "u".into(), address: [10, 0, 0, 1].into() })
}

fn this_process() -> Key {
    key(ClientId::of_unix_peer(&UnixStream::pair().unwrap().0, &hex::encode(BOOT)).unwrap())
}

fn save(clients: &mut Clients) -> String {
    let text = clients.begin_save().expect("the records have changed");
    clients.finish_save(Time::ZERO, true);
    text
}

/// Returns saved records with one connection for each key, and their file.
fn connected(keys: &[Key]) -> (Clients, String) {
    let mut clients = Clients::load("", BOOT).unwrap();
    keys.iter().for_each(|key| clients.connect(key, disk(1), 0));
    let text = save(&mut clients);
    (clients, text)
}

#[test]
fn record_is_durable_only_after_a_save_that_includes_it() {
    let mut clients = Clients::default();
    clients.connect(&remote(), disk(1), 0);
    assert!(clients.begin_save().is_some());
    clients.connect(&this_process(), disk(1), 0);
    assert_eq!(clients.begin_save(), None, "saves must not overtake each other");
    clients.finish_save(Time::ZERO, true);
    assert!(clients.is_durable(&remote()) && !clients.is_durable(&this_process()));
    assert!(clients.begin_save().is_some());
    clients.finish_save(Time::ZERO, false);
    assert!(!clients.is_durable(&this_process()) && clients.begin_save().is_none());
    clients.maintain(clients.next_wake());
    save(&mut clients);
    assert!(clients.is_durable(&this_process()));
}

#[test]
fn latest_point_and_a_fence_survive_a_restart() {
    let (mut clients, _) = connected(&[remote(), this_process()]);
    clients.advance(&remote(), disk(2).point);
    clients.advance(&this_process(), ResumePoint::Fenced);
    clients.connect(&this_process(), disk(3), 0);
    let restarted = Clients::load(&save(&mut clients), BOOT).unwrap();
    assert_eq!(restarted.get(&remote()), Some(disk(2)));
    assert_eq!(restarted.get(&this_process()).unwrap().point, ResumePoint::Fenced);
    assert!(restarted.is_durable(&remote()));
}

#[test]
fn only_a_deliberate_close_of_the_last_connection_ends_a_guest() {
    let (mut clients, _) = connected(&[remote(), remote()]);
    clients.disconnect(Time::ZERO, &remote(), true);
    clients.disconnect(Time::ZERO, &remote(), false);
    assert_eq!(clients.get(&remote()), Some(disk(1)));
    clients.connect(&remote(), disk(1), 0);
    clients.disconnect(Time::ZERO, &remote(), true);
    assert_eq!((clients.get(&remote()), save(&mut clients)), (None, String::new()));
}

#[test]
fn records_of_clients_that_are_gone_are_removed() {
    let boot = hex::encode(BOOT);
    let exited = key(ClientId::Process { boot: boot.clone(), pid: u32::MAX, start: 1 });
    let hidden = key(ClientId::HiddenProcess { boot, uid: 0, inode: 9 });
    let reader = Key { volume: "v@s".into(), ..remote() };
    let all = [exited, hidden, remote(), reader, this_process()];
    let known = |clients: &Clients| all.each_ref().map(|key| clients.get(key).is_some());
    let (_, text) = connected(&all);

    let mut rebooted = Clients::load(&text, [2; 16]).unwrap();
    rebooted.maintain(Time::ZERO);
    assert_eq!(known(&rebooted), [false, false, true, true, false]);

    let mut restarted = Clients::load(&text, BOOT).unwrap();
    while restarted.next_wake() < Time::ZERO + Span::secs(UNKNOWN_EXPIRY_SECS) {
        restarted.maintain(restarted.next_wake());
    }
    assert_eq!(known(&restarted), [false, true, true, true, true]);
    restarted.maintain(restarted.next_wake());
    assert_eq!(
        known(&restarted),
        [false, true, true, false, true],
        "a guest that may run is never forgotten"
    );
    assert_eq!(save(&mut restarted).lines().count(), 3);
}

#[test]
fn client_that_never_closes_its_volumes_is_refused_and_not_forgotten() {
    let many = Vec::from_iter((0..=DISCONNECTED_MAX).map(|n| Key { volume: format!("v{n}"), ..remote() }));
    let (mut clients, _) = connected(&many);
    assert!(clients.has_room_for(&remote()));
    many.iter().for_each(|key| clients.disconnect(Time::ZERO, key, false));
    assert!(many.iter().all(|key| clients.get(key).is_some() && clients.has_room_for(key)));
    assert!(!clients.has_room_for(&remote()));
    assert!(clients.has_room_for(&this_process()));
}

#[test]
fn writer_in_another_container_does_not_lift_a_fence() {
    let guest = key(ClientId::HiddenProcess { boot: hex::encode(BOOT), uid: 0, inode: 0 });
    let (_, text) = connected(std::slice::from_ref(&guest));
    let mut clients = Clients::load(&text, BOOT).unwrap();
    clients.connect(&guest, Disk { point: ResumePoint::Fenced, ..disk(1) }, 0);
    clients.set_lost(&guest, false);
    clients.disconnect(Time::ZERO, &guest, true);
    clients.note_left(&guest);
    assert_eq!(clients.get(&guest).unwrap().point, ResumePoint::Fenced);
    assert_eq!(clients.forget_lost("v"), 1);
    assert_eq!(clients.get(&guest), None);
}

#[test]
fn client_that_never_closes_its_snapshots_displaces_only_its_own_records() {
    let many: Vec<Key> =
        (0..=DISCONNECTED_MAX).map(|n| Key { volume: format!("v@{n}"), ..remote() }).collect();
    let all = [vec![this_process()], many].concat();
    let (mut clients, _) = connected(&all);
    all.iter().for_each(|key| clients.disconnect(Time::ZERO, key, false));
    let forgotten: Vec<&Key> = all.iter().filter(|key| clients.get(key).is_none()).collect();
    assert_eq!(forgotten, [&all[1]]);
}

#[test]
fn a_fenced_client_is_found_on_its_shard_while_it_is_connected() {
    let mut clients = Clients::load("", BOOT).unwrap();
    let key = remote();
    clients.connect(&key, disk(1), 2);
    save(&mut clients);
    assert_eq!(clients.fenced_on(&key), None);
    clients.advance(&key, ResumePoint::Fenced);
    assert_eq!(clients.fenced_on(&key), Some(2));
    clients.disconnect(Time::ZERO, &key, false);
    assert_eq!(clients.fenced_on(&key), None);
}

#[test]
fn a_client_keeps_its_volume_in_use_across_a_restart_unless_it_has_left_or_exited() {
    let open_after_restart =
        |text: &str| SharedClients::from(Clients::load(text, BOOT).unwrap()).open_views();
    let (mut clients, text) = connected(&[this_process()]);
    assert_eq!(Vec::from_iter(open_after_restart(&text)), [OpenView::Volume(BranchId(1), Epoch(1))]);

    clients.disconnect(Time::ZERO, &this_process(), false);
    clients.note_left(&this_process());
    assert!(open_after_restart(&save(&mut clients)).is_empty());
    clients.connect(&this_process(), disk(1), 0);
    assert_eq!(open_after_restart(&save(&mut clients)).len(), 1);

    let exited = key(ClientId::Process { boot: hex::encode(BOOT), pid: u32::MAX, start: 1 });
    assert!(open_after_restart(&connected(&[exited]).1).is_empty());
}

#[test]
fn a_backup_keeps_its_snapshot_in_use_only_while_it_is_connected() {
    let point = ResumePoint::Snapshot { branch: BranchId(1), generation: Generation(1), id: 1 };
    for (purpose, views_after_restart) in [(ReaderPurpose::Guest, 1), (ReaderPurpose::Backup, 0)] {
        let reader = Key { volume: "v@s".into(), purpose, ..this_process() };
        let mut clients = Clients::load("", BOOT).unwrap();
        clients.connect(&reader, Disk { point, size: 4096, read_only: true }, 0);
        let restarted = Clients::load(&save(&mut clients), BOOT).unwrap();
        assert_eq!(SharedClients::from(clients).open_views().len(), 1);
        assert_eq!(restarted.get(&reader).unwrap().point, point);
        assert_eq!(SharedClients::from(restarted).open_views().len(), views_after_restart);
    }
}

#[test]
fn only_a_visible_process_of_a_trusted_user_may_declare_a_purpose() {
    const OWN_UID: u32 = 7;
    for export in ["v@s", "v:1f"] {
        let reader = Key { volume: export.into(), ..this_process() };
        assert_eq!(
            [0, OWN_UID, 1000].map(|uid| reader.may_declare_purpose(uid, &[OWN_UID])),
            [true, true, false]
        );
    }
    assert!(!this_process().may_declare_purpose(0, &[OWN_UID]), "a plain volume has only guests");
    let container = ClientId::HiddenProcess { boot: hex::encode(BOOT), uid: 0, inode: 9 };
    let device = ClientId::Mapping { boot: hex::encode(BOOT), id: 1 };
    for client in [container, device, remote().client] {
        let reader = Key::of_guest(client, "v@s".into());
        assert!(!reader.may_declare_purpose(0, &[OWN_UID]), "{reader:?}");
    }
}

#[test]
fn lost_guest_outlasts_the_close_of_another_program_with_its_identity() {
    let container = key(ClientId::HiddenProcess { boot: hex::encode(BOOT), uid: 0, inode: 0 });
    for guest in [remote(), container] {
        let (_, text) = connected(std::slice::from_ref(&guest));
        let mut clients = Clients::load(&text, BOOT).unwrap();
        clients.connect(&guest, disk(1), 0);
        clients.disconnect(Time::ZERO, &guest, true);
        clients.note_left(&guest);
        assert_eq!(clients.views().len(), 1);
        assert_eq!(clients.forget_lost("other"), 0);
        assert_eq!(clients.forget_lost("v"), 1);
        assert_eq!(save(&mut clients), "");
    }
}
