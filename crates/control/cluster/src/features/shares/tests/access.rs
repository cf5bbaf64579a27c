//! Who may reach a share and its volume.

use super::Site;
use crate::features::shares::{check_replacement, move_share};
use crate::testing::fleet::user;
use crate::testing::requests::{
    delete_request, rename_request, rollback_request, shrink_request, snapshot_request,
};
use errors::ErrorCode;
use proto::VolumeId;
use proto::control::MetaRefusal;
use schema::roles::Role;
use schema::rows::CatalogEntry;
use schema::rpc;
use schema::v1::{self, ShareState};

#[test]
fn a_served_share_is_in_use_and_stops_only_without_clients() {
    let (mut site, node) = Site::serving();
    site.fleet.code(snapshot_request("s", "one")).expect("a snapshot disturbs no client");
    site.outcomes
        .insert(node, v1::ShareReport { serving: true, clients: vec!["a".into()], ..Default::default() });
    site.run(20);
    site.open_as_server(node);
    let identity = site.orders[&node][0].identity.clone();
    for request in [delete_request("s", false, false), rename_request("s", "t"), rollback_request("s", "one")]
    {
        assert_eq!(
            site.fleet.admin_delayed(request).err().map(|refusal| refusal.code()),
            Some(ErrorCode::SHARE_IN_USE)
        );
        site.run(2);
    }
    assert_eq!(site.set_stopped(true, false).map_err(|refusal| refusal.code()), Err(ErrorCode::SHARE_IN_USE));

    let no_hosts =
        v1::SetShareRequest { name: "s".into(), hosts: Some(Default::default()), ..Default::default() };
    let token = site.fleet.begin(1 << 100, crate::Request::new(rpc::SetShare, no_hosts));
    assert_eq!(
        site.fleet.response(token, 5).err().map(|refusal| refusal.code()),
        Some(ErrorCode::SHARE_IN_USE)
    );

    site.set_stopped(true, true).expect("an administrator may disconnect the clients");
    site.run(6);
    assert_eq!(site.show("s").state(), ShareState::Stopped);
    let shrunk = site.fleet.admin_delayed(shrink_request("s", 1 << 20, true));
    assert_eq!(shrunk.err().map(|refusal| refusal.code()), Some(ErrorCode::VOLUME_IS_SHARE));
    site.fleet.admin_delayed(rollback_request("s", "one")).expect("the share is stopped");
    site.set_stopped(false, false).expect("it may start");
    site.run(10);
    let order = site.orders.values().flatten().next().expect("the share is served");
    assert!(order.identity != identity && !order.is_new);
}

#[test]
fn no_client_can_choose_the_contents_of_a_share() {
    let (mut site, _) = Site::serving();
    let used = site.fleet.ready("used", 16);
    site.fleet.guest(1, used);
    site.run(2);
    assert_eq!(site.share_volume("used").map_err(|refusal| refusal.code()), Err(ErrorCode::CANNOT_BE_SHARE));

    site.fleet.caller = Some(user(Role::Operator, None));
    let existing = v1::CreateShareRequest { name: "used".into(), existing: true, ..Default::default() };
    assert_eq!(
        site.fleet.call(rpc::CreateShare, existing).map_err(|refusal| refusal.code()),
        Err(ErrorCode::FORBIDDEN)
    );
    let host = site.orders.values().flatten().next().expect("the share is served").published_to.clone();
    let claim =
        v1::ClaimVolumeRequest { name: "s".into(), host, mapping: 1, ticket: 1, ..Default::default() };
    assert_eq!(
        site.fleet.call(rpc::ClaimVolume, claim).map_err(|refusal| refusal.code()),
        Err(ErrorCode::VOLUME_IS_SHARE)
    );
    site.fleet.caller = None;

    site.set_stopped(true, true).expect("it may stop");
    site.run(6);
    let publish = v1::PublishVolumeRequest { name: "s".into(), host: "a".into(), ..Default::default() };
    let published = site.fleet.call(rpc::PublishVolume, publish);
    assert_eq!(published.map_err(|refusal| refusal.code()), Err(ErrorCode::VOLUME_IS_SHARE));
    let branch = proto::BranchId(site.fleet.show("s").branch);
    assert!(matches!(site.fleet.try_guest(1, branch), Some(MetaRefusal::Held { .. })));
}

#[test]
fn a_new_share_is_formatted_and_then_needs_no_server_until_it_is_given_to_a_host() {
    let mut site = Site::new();
    site.fleet.ready("s", 16);
    site.run(1);
    site.fleet
        .call(rpc::CreateShare, v1::CreateShareRequest { name: "s".into(), ..Default::default() })
        .unwrap();
    site.run(1);
    let order = site.orders.values().flatten().next().expect("the share must be formatted");
    assert!(order.is_new && order.peers.is_empty());
    site.run(6);
    assert_eq!((site.show("s").state(), site.server("s")), (ShareState::Unused, None));

    let hosts = Some(v1::ShareHosts { all: false, names: vec!["node-2".into()] });
    site.fleet
        .call(rpc::SetShare, v1::SetShareRequest { name: "s".into(), hosts, ..Default::default() })
        .unwrap();
    site.run(3);
    let order = site.orders.values().flatten().next().expect("the share is served");
    assert_eq!(Vec::from_iter(order.peers.iter().map(|peer| peer.host.as_str())), ["node-2"]);
    assert!(!order.is_new);
}

#[test]
fn a_floating_address_is_valid_and_belongs_to_one_share() {
    let (mut site, _) = Site::serving();
    site.create("t");
    let mut set = |name: &str, address: &str, network: &str| {
        let networks = network.split_terminator(',').map(String::from).collect();
        let floating = Some(v1::FloatingAddress { address: address.into(), networks, ..Default::default() });
        let request = v1::SetShareRequest { name: name.into(), floating, ..Default::default() };
        site.fleet.call(rpc::SetShare, request).map(drop).map_err(|refusal| refusal.code())
    };
    assert_eq!(set("s", "10.0.0.50", "10.0.0.0/24,10.1.0.7,0.0.0.0/0"), Ok(()));
    let invalid = [
        ("10.0.0.50", "10.0.0.0/24"),
        ("10.0.0.51", ""),
        ("10.0.0.51", "10.0.0.1/24"),
        ("10.0.0.51", "10.0.0.0/33"),
        ("127.0.0.1", "10.0.0.0/24"),
        ("fd00::1", "10.0.0.0/24"),
    ];
    for (address, network) in invalid {
        assert_eq!(
            set("t", address, network),
            Err(ErrorCode::INVALID_FLOATING_ADDRESS),
            "{address} {network}"
        );
    }
    assert_eq!([set("s", "", ""), set("t", "10.0.0.50", "10.0.0.0/24")], [Ok(()), Ok(())]);
}

#[test]
fn only_its_own_past_can_replace_a_share() {
    let (mut site, _) = Site::serving();
    site.set_stopped(true, true).expect("it may stop");
    site.run(6);
    let [first, second, plain] = ["s", "restored", "plain"].map(|name| {
        if name != "s" {
            site.fleet.ready(name, 16);
        }
        VolumeId(site.fleet.show(name).id)
    });
    let state = &mut site.fleet.state;
    let cluster_id = format!("{:032x}", state.header().cluster.as_ref().unwrap().id.0);
    let backup_of = |volume: VolumeId| CatalogEntry {
        volume_id: volume.0,
        cluster_id: cluster_id.clone(),
        ..Default::default()
    };
    let foreign = CatalogEntry { cluster_id: "another".into(), ..backup_of(first) };
    assert!(check_replacement(state, first, plain, None).is_err());
    assert!(check_replacement(state, first, second, Some(&backup_of(plain))).is_err());
    assert!(check_replacement(state, first, second, Some(&foreign)).is_err());
    assert!(check_replacement(state, first, second, Some(&backup_of(first))).is_ok());

    // The replaced volume stays closed to clients, and its backups stay valid after it is gone.
    move_share(state, first, second);
    assert!(check_replacement(state, second, first, None).is_ok());
    state.features.shares.shares.remove(&first);
    assert!(check_replacement(state, second, plain, Some(&backup_of(first))).is_ok());
}

#[test]
fn only_networks_that_may_connect_can_use_root() {
    let (mut site, _) = Site::serving();
    for (root, is_valid) in
        [("10.0.0.7", true), ("10.0.0.0/24", true), ("10.0.0.0/23", false), ("10.0.1.7", false)]
    {
        let floating = Some(v1::FloatingAddress {
            address: "10.0.0.50".into(),
            networks: vec!["10.0.0.0/24".into()],
            root_networks: vec![root.into()],
        });
        let request = v1::SetShareRequest { name: "s".into(), floating, ..Default::default() };
        assert_eq!(site.fleet.call(rpc::SetShare, request).is_ok(), is_valid, "{root}");
    }
}
