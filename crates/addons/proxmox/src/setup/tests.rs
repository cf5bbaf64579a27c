//! Tests of the plan.

use super::decide::{Options, Plan};
use super::disks::Disk;
use super::site::{Host, PACKAGES, Site, Storage};
use crate::firewall::Firewall;
use crate::membership::Cluster;
use crate::network::Network;
use crate::nodes::Node;
use errors::{ErrorCode, Failure};
use serde_json::json;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

/// Returns a host with the packages, one unused disk, and a card in each of 10.0.0.0/24 and 10.5.0.0/24.
fn host(number: u8) -> Host {
    let address = IpAddr::from([10, 0, 0, number]);
    let interfaces = [0, 5].map(|subnet| {
        let own = json!({"local": format!("10.{subnet}.0.{number}"), "prefixlen": 24, "scope": "global"});
        json!({"ifname": format!("eno{subnet}"), "addr_info": [own]})
    });
    Host {
        node: Node {
            name: format!("pve{number}"),
            address: Some(address),
            online: true,
            is_local: number == 1,
        },
        address,
        network: Network {
            interfaces: serde_json::from_value(json!(interfaces)).unwrap(),
            corosync: vec![address],
        },
        installed: PACKAGES.map(|name| (name.to_owned(), "2".to_owned())).into(),
        available: Vec::new(),
        cluster: None,
        has_node: false,
        has_lvm_filter: true,
        disks: vec![Disk { path: "/dev/sdb".into(), identity: Some(number.to_string()), ..Disk::default() }],
    }
}

/// Returns a site in which the hosts `enrolled` form a cluster with the storage network 10.5.0.0/24.
fn site(hosts: u8, enrolled: &[u8]) -> Site {
    let at = |subnet: u8, port: u16| {
        Vec::from_iter(enrolled.iter().map(|number| SocketAddr::from(([10, subnet, 0, *number], port))))
    };
    let cluster = Cluster { metads: at(0, 7400), nodes: at(5, 7420), ..Cluster::default() };
    let hosts = (1..=hosts).map(|number| {
        let has_node = enrolled.contains(&number);
        Host { has_node, cluster: has_node.then(|| cluster.clone()), ..host(number) }
    });
    Site {
        hosts: hosts.collect(),
        storages: Vec::new(),
        firewall: Firewall::default(),
        files: BTreeMap::new(),
    }
}

fn storage() -> Storage {
    Storage { storage: "fast".into(), r#type: "blockd".into(), ..Storage::default() }
}

fn plan(site: &Site) -> Plan {
    Plan::new(site, &Options::default()).unwrap()
}

fn refused(site: &Site) -> Failure {
    Plan::new(site, &Options::default()).unwrap_err()
}

fn steps(plan: &Plan, word: &str) -> Vec<String> {
    plan.lines().into_iter().filter(|line| line.contains(word)).collect()
}

fn on(network: &str) -> Options {
    Options { storage_network: Some(network.parse().unwrap()), ..Options::default() }
}

#[test]
fn the_firewall_opens_before_one_node_creates_the_cluster_and_the_others_join() {
    let plan = Plan::new(&site(3, &[]), &on("10.5.0.0/24")).unwrap();
    assert!(plan.lines()[0].contains("10.0.0.1, 10.0.0.2, 10.0.0.3, 10.5.0.1, 10.5.0.2, 10.5.0.3 in"));
    let expected = [
        "pve1: check the connection to 10.0.0.2:7400, 10.5.0.2:7420, 10.0.0.3:7400, 10.5.0.3:7420",
        "pve1: create the cluster, with storage address 10.5.0.1",
        "pve2: join the cluster, with storage address 10.5.0.2",
        "pve3: join the cluster, with storage address 10.5.0.3",
        "pve1: add the storage blockd for all hosts",
    ];
    assert_eq!(plan.lines()[1..], expected);
    assert!(!plan.to_string().contains("corosync"));
}

#[test]
fn the_notes_name_the_voters_the_shared_link_and_the_other_networks() {
    for (hosts, voters) in [(2, "witness"), (4, "3 of the 4"), (7, "5 of the 7")] {
        let notes = plan(&site(hosts, &[])).notes;
        assert!(
            notes[0].contains(voters) && notes[1].contains("corosync") && notes[2].contains("10.5.0.0/24")
        );
    }
}

#[test]
fn a_new_or_half_joined_node_joins_on_the_existing_network() {
    let mut site = site(3, &[2, 3]);
    site.storages.push(storage());
    let expected = ["pve1: join the cluster, with storage address 10.5.0.1"];
    assert_eq!(steps(&plan(&site), "storage"), expected);
    site.hosts[0].cluster = site.hosts[1].cluster.clone();
    assert_eq!(steps(&plan(&site), "storage"), expected);
    assert!(Plan::new(&site, &on("10.0.0.0/24")).unwrap_err().cause.contains("already has"));
}

#[test]
fn any_trace_of_a_cluster_prevents_a_second_one() {
    let mut sites =
        [site(3, &[]), site(3, &[]), site(3, &[]), site(3, &[1, 2]), site(3, &[1]), site(3, &[1, 3])];
    sites[0].storages.push(storage());
    sites[1].hosts[2].has_node = true;
    sites[2].hosts[2].disks[0].is_blockd_drive = true;
    sites[3].hosts[1].cluster.as_mut().unwrap().id = "other".into();
    sites[4].hosts[2].has_node = true;
    sites[5].hosts[2] = host(3);
    for site in sites {
        assert_eq!(refused(&site).code, ErrorCode::PROXMOX_OTHER_CLUSTER);
    }
}

#[test]
fn only_selected_disks_are_erased_and_a_shared_one_never_is() {
    let mut site = site(3, &[]);
    assert_eq!((plan(&site).offered.len(), steps(&plan(&site), "ERASE").len()), (3, 0));
    let named = Options { drive: vec!["pve2:/dev/sdb".into()], ..Options::default() };
    assert_eq!(
        steps(&Plan::new(&site, &named).unwrap(), "ERASE"),
        ["pve2: ERASE /dev/sdb () and add it as a drive"]
    );

    site.hosts[2].disks = site.hosts[1].disks.clone();
    assert!(Plan::new(&site, &named).unwrap_err().cause.contains("several hosts"));
    let all = Options { all_drives: true, skip: vec!["pve3".into()], ..Options::default() };
    let plan = Plan::new(&site, &all).unwrap();
    assert_eq!(steps(&plan, "ERASE"), ["pve1: ERASE /dev/sdb () and add it as a drive"]);
    assert_eq!(steps(&plan, "the storage"), ["pve1: add the storage blockd for pve1,pve2"]);
}

#[test]
fn a_site_without_unused_disks_gets_a_storage_and_is_pointed_to_adoption() {
    let mut site = site(1, &[]);
    site.hosts[0].disks[0].obstacle = Some("has partitions".into());
    assert_eq!(steps(&plan(&site), "the storage").len(), 1);
    assert!(plan(&site).next.ends_with("blockctl proxmox adopt"));
}

#[test]
fn the_disks_of_another_proxmox_cluster_are_not_exposed() {
    let mut site = site(1, &[1]);
    site.hosts[0].cluster.as_mut().unwrap().has_guest_disks = true;
    assert!(steps(&plan(&site), "the storage").is_empty() && plan(&site).next.contains("--blockd-prefix"));
}

#[test]
fn packages_have_the_version_of_this_node_and_are_never_upgraded() {
    let mut site = site(2, &[]);
    site.hosts[1].installed.clear();
    site.hosts[1].available = vec!["blockd=2".into(), "blockd-pve=3".into()];
    assert!(refused(&site).cause.contains("needs blockd-pve 2"));
    site.files.insert("blockd-pve=2".into(), "pve.deb".into());
    assert_eq!(steps(&plan(&site), "install"), ["pve2: install blockd=2 with apt", "pve2: install pve.deb"]);
    site.hosts[1].installed.insert("blockd".into(), "1".into());
    assert!(refused(&site).fix.contains("upgrade"));
}
