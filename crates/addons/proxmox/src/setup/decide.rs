//! Decides the steps. This is a pure function of the site and the options.

use super::site::{Host, PACKAGES, Site, refusal};
use super::step::Step;
use crate::Result;
use crate::membership::{Cluster, DATA_PORT, METAD_PORT};
use crate::nodes::Node;
use errors::{ErrorCode, Failure};
use ipnet::IpNet;
use proto::text::{count, list};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

/// The choices of the administrator.
#[derive(clap::Args, Debug, Default)]
pub struct Options {
    /// Files of the packages blockd and blockd-pve, for the hosts that lack them. Without a file, a host installs the
    /// package from its apt sources. The files of blockd-share and blockd-files are ignored.
    #[arg(long, value_name = "FILE", num_args = 1..)]
    pub packages: Vec<PathBuf>,
    /// Network for volume data, such as 10.5.0.0/24. By default that of the existing blockd hosts, or else Proxmox's
    /// management network.
    #[arg(long, value_name = "CIDR")]
    pub storage_network: Option<IpNet>,
    /// Erase this disk, which the plan must list as unused, and add it as a drive. Repeat for each one.
    #[arg(long, value_name = "HOST:PATH")]
    pub drive: Vec<String>,
    /// Erase all disks that the plan lists as unused, and add them as drives.
    #[arg(long, conflicts_with = "drive")]
    pub all_drives: bool,
    /// ID of the storage in Proxmox VE. By default that of the existing storage, or else blockd.
    #[arg(long, value_name = "ID")]
    pub storage: Option<String>,
    /// Leave this host as it is. Repeat for each one.
    #[arg(long, value_name = "HOST")]
    pub skip: Vec<String>,
}

/// The steps that remain to be done, with the facts that the administrator needs to judge them.
#[derive(Debug, Default)]
pub struct Plan {
    pub(super) steps: Vec<(Node, Step)>,
    /// The unused disks that the options have not selected.
    pub offered: Vec<String>,
    /// The other disks, each with the reason.
    pub(super) withheld: Vec<String>,
    pub(super) notes: Vec<String>,
    /// The administrator's next step after the plan is complete.
    pub next: String,
}

/// A host that is a node of the blockd cluster once the plan is complete.
struct Member<'a> {
    host: &'a Host,
    storage: IpAddr,
    is_new: bool,
}

impl Plan {
    pub(super) fn new(site: &Site, options: &Options) -> Result<Plan> {
        let existing = existing_cluster(site)?;
        let cluster = existing.and_then(|host| host.cluster.clone()).unwrap_or_default();
        let members = members(site, options, &cluster)?;
        let Some(first) = members.first() else {
            return Err(Failure::usage("--skip leaves no host", "skip fewer hosts"));
        };
        let mut plan = Plan::default();
        plan.install(site, &members)?;
        let additions = site
            .firewall
            .missing(&cluster, members.iter().flat_map(|member| [member.host.address, member.storage]));
        if !additions.is_empty() {
            plan.add(first.host, Step::OpenFirewall(additions));
        }
        plan.enroll(&members, existing, &cluster);
        plan.note_networks(&members, &cluster);
        let has_drives = plan.add_drives(site, options, &members, &cluster)?;
        let storage = plan.add_storage(site, options, &members, &cluster)?;
        plan.next = match storage {
            None => "The blockd cluster has guests' disks, possibly of another Proxmox VE cluster. To add a storage \
                     that cannot touch them, run: pvesm add blockd ID --blockd-prefix NAME".into(),
            Some(name) if has_drives => format!("Choose the storage {name} for the disks of a guest."),
            Some(_) if plan.offered.is_empty() => "blockd has no drives, and no disk is unused. To take over the space \
                     of local storage, run: blockctl proxmox adopt".into(),
            Some(_) => "blockd has no drives yet. Run the command again with --drive or --all-drives.".into(),
        };
        Ok(plan)
    }

    /// Returns whether there is nothing to do.
    pub fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    /// Returns the plan as a JSON object.
    pub fn to_json(&self) -> Value {
        json!({
            "steps": self.lines(), "unused_disks": self.offered, "other_disks": self.withheld, "notes": self.notes,
            "next": self.next,
        })
    }

    pub(super) fn lines(&self) -> Vec<String> {
        self.steps.iter().map(|(node, step)| format!("{}: {step}", node.name)).collect()
    }

    fn add(&mut self, host: &Host, step: Step) {
        self.steps.push((host.node.clone(), step));
    }

    /// Gives all nodes the version of this host. An upgrade restarts daemons, and is left to the administrator.
    fn install(&mut self, site: &Site, members: &[Member]) -> Result<()> {
        let local = site.hosts.iter().find(|host| host.node.is_local);
        let version = local.and_then(|host| host.installed.get("blockd"));
        let version =
            version.ok_or_else(|| refusal("this host lacks the package blockd", "install it with apt"))?;
        for Member { host, .. } in members {
            let node = &host.node.name;
            for name in PACKAGES {
                let package = format!("{name}={version}");
                let file = site.files.get(&package).cloned();
                match host.installed.get(name) {
                    Some(installed) if installed == version => {}
                    Some(installed) => {
                        let cause = format!("host {node} has {name} {installed} instead of {version}");
                        return Err(refusal(cause, "finish the upgrade first; see docs/guides/upgrade.md"));
                    }
                    None if file.is_some() || host.available.contains(&package) => {
                        self.add(host, Step::Install { package, file })
                    }
                    None => {
                        let cause = format!("host {node} needs {name} {version}, which its apt sources lack");
                        return Err(refusal(
                            cause,
                            "give the file of that version with --packages, or run apt update there",
                        ));
                    }
                }
            }
            if !host.has_lvm_filter {
                self.add(host, Step::FilterLvm);
            }
        }
        Ok(())
    }

    fn enroll(&mut self, members: &[Member], existing: Option<&Host>, cluster: &Cluster) {
        let new = Vec::from_iter(members.iter().filter(|member| member.is_new));
        let Some(first) = new.first() else { return };
        let seed = existing.unwrap_or(first.host);
        // The seed may be a witness, which is not on the storage network.
        let prober = members.iter().find(|member| !member.is_new).map_or(first.host, |member| member.host);
        let others = new.iter().filter(|member| member.host.node != prober.node);
        let peers = Vec::from_iter(others.flat_map(|member| {
            [SocketAddr::new(member.host.address, METAD_PORT), SocketAddr::new(member.storage, DATA_PORT)]
        }));
        if !peers.is_empty() {
            self.add(prober, Step::Reach(peers));
        }
        for Member { host, storage, .. } in &new {
            let step = if existing.is_none() && host.node == seed.node {
                Step::Create { address: host.address, storage: *storage }
            } else {
                let address = host.cluster.is_none().then_some(host.address);
                Step::Join { member: seed.node.clone(), address, storage: *storage }
            };
            self.add(host, step);
        }
        let metads = cluster.metads.len() + new.iter().filter(|member| member.host.cluster.is_none()).count();
        self.notes.push(match grpc::voters_for(metads) {
            voters @ 3.. => format!("{voters} of the {metads} metadata servers will be active."),
            _ => "With fewer than three hosts, the loss of one stops the cluster. Add a host or a witness."
                .into(),
        });
    }

    fn note_networks(&mut self, members: &[Member], cluster: &Cluster) {
        let sharing = members.iter().filter(|member| member.host.network.shares_corosync(member.storage));
        let names = Vec::from_iter(sharing.map(|member| &member.host.node.name));
        if !names.is_empty() {
            self.notes.push(format!(
                "blockd shares corosync's link on {}. Heavy I/O can then make Proxmox VE fence a host.",
                list(&names)
            ));
        }
        let first = &members[0];
        let subnets = first.host.network.addresses().map(|own| own.trunc()).filter(|subnet| {
            // A bridge for NAT has the same address on every node, and does not connect them.
            let addresses = members.iter().filter_map(|member| member.host.network.address_in(*subnet));
            !subnet.contains(&first.storage) && BTreeSet::from_iter(addresses).len() == members.len()
        });
        let subnets = Vec::from_iter(subnets);
        if cluster.nodes.is_empty() && !subnets.is_empty() {
            self.notes.push(format!("Other choices for --storage-network: {}.", list(&subnets)));
        }
    }

    /// Returns whether the cluster will have a drive.
    fn add_drives(
        &mut self,
        site: &Site,
        options: &Options,
        members: &[Member],
        cluster: &Cluster,
    ) -> Result<bool> {
        let fix =
            "choose among the unused disks that --dry-run lists, or use blockctl drive add PATH on that host";
        let mut unmatched = BTreeSet::from_iter(options.drive.iter().map(String::as_str));
        let mut with_drives = BTreeSet::from_iter(cluster.with_drives.iter().map(SocketAddr::ip));
        for Member { host, storage, .. } in members {
            for disk in &host.disks {
                let node = &host.node.name;
                let is_named = unmatched.remove(format!("{node}:{}", disk.path).as_str());
                let all = site.hosts.iter().flat_map(|host| &host.disks);
                let is_shared = disk.identity.is_some()
                    && all.filter(|other| other.identity == disk.identity).count() > 1;
                let shared = is_shared.then_some("is visible on several hosts or paths");
                // An earlier run with the same options may have added the drive.
                let is_added =
                    disk.is_blockd_drive && cluster.with_drives.iter().any(|one| one.ip() == *storage);
                match disk.obstacle.as_deref().or(shared) {
                    Some(reason) if is_named && !is_added => {
                        return Err(refusal(format!("{node}:{disk} {reason}"), fix));
                    }
                    Some(reason) => self.withheld.push(format!("{node}:{disk} {reason}")),
                    None if is_named || options.all_drives => {
                        with_drives.insert(*storage);
                        self.add(host, Step::AddDrive(disk.clone()));
                    }
                    None => self.offered.push(format!("{node}:{disk}")),
                }
            }
        }
        if let Some(name) = unmatched.first() {
            return Err(refusal(format!("there is no disk {name}"), fix));
        }
        if let nodes @ 1..3 = with_drives.len() {
            self.notes.push(format!(
                "With drives on only {}, disks have fewer than three copies.{}",
                count(nodes, "host"),
                if nodes == 1 { " They have one, so a failed drive loses their data." } else { "" }
            ));
        }
        Ok(!with_drives.is_empty())
    }

    /// Returns the ID of the storage, unless adding one would be unsafe.
    fn add_storage(
        &mut self,
        site: &Site,
        options: &Options,
        members: &[Member],
        cluster: &Cluster,
    ) -> Result<Option<String>> {
        let names = Vec::from_iter(members.iter().map(|member| member.host.node.name.as_str()));
        let ours = Vec::from_iter(site.storages.iter().filter(|storage| storage.r#type == "blockd"));
        if let Some(found) =
            ours.iter().find(|one| options.storage.as_ref().is_none_or(|id| *id == one.storage))
        {
            if let Some(nodes) = &found.nodes
                && names.iter().any(|name| !nodes.split(',').any(|node| node == *name))
            {
                let id = &found.storage;
                self.notes
                    .push(format!("The storage {id} stays limited to {nodes}; see pvesm set {id} --nodes."));
            }
            return Ok(Some(found.storage.clone()));
        }
        if let Some(other) = ours.first() {
            let cause = format!("it already has the blockd storage {}", other.storage);
            return Err(refusal(cause, "omit --storage, and add further storages with pvesm add"));
        }
        let name = options.storage.clone().unwrap_or_else(|| "blockd".into());
        if site.storages.iter().any(|storage| storage.storage == name) {
            return Err(refusal(
                format!("the storage {name} has another type"),
                "choose another ID with --storage",
            ));
        }
        if cluster.has_guest_disks {
            return Ok(None);
        }
        let nodes = (!options.skip.is_empty()).then(|| names.join(","));
        self.add(members[0].host, Step::AddStorage { name: name.clone(), nodes });
        Ok(Some(name))
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let steps = self.lines();
        for (title, lines) in [
            ("Steps", &steps),
            ("Unused disks, which --drive or --all-drives would erase and add", &self.offered),
            ("Disks that stay as they are", &self.withheld),
            ("Notes", &self.notes),
        ] {
            if !lines.is_empty() {
                writeln!(f, "{title}:\n  {}\n", lines.join("\n  "))?;
            }
        }
        Ok(())
    }
}

fn conflict(cause: String) -> Failure {
    let code = ErrorCode::PROXMOX_OTHER_CLUSTER;
    Failure::new(code, "the hosts have traces of another blockd cluster or member")
        .cause(cause)
        .fix(format!("blockctl explain {code}"))
}

/// Returns a host with a metad of the site's only cluster, or `None` if nothing suggests that a cluster exists.
fn existing_cluster(site: &Site) -> Result<Option<&Host>> {
    let mut enrolled = site.hosts.iter().filter_map(|host| Some((host, &host.cluster.as_ref()?.id)));
    if let Some((first, id)) = enrolled.next() {
        return match enrolled.find(|(_, other)| *other != id) {
            Some((other, _)) => Err(conflict(format!(
                "{} and {} belong to different clusters",
                first.node.name, other.node.name
            ))),
            None => Ok(Some(first)),
        };
    }
    let mut traces = Vec::new();
    for host in &site.hosts {
        let node = &host.node.name;
        traces.extend(host.has_node.then(|| format!("blockd on {node} is enrolled")));
        let drives = host.disks.iter().filter(|disk| disk.is_blockd_drive);
        traces.extend(drives.map(|disk| format!("{node}:{} is a blockd drive", disk.path)));
    }
    let storages = site.storages.iter().filter(|storage| storage.r#type == "blockd");
    traces.extend(storages.map(|storage| format!("the storage {} exists", storage.storage)));
    if traces.is_empty() {
        Ok(None)
    } else {
        Err(conflict(format!("no host has a metadata server, but {}", list(&traces))))
    }
}

/// Returns the storage network, or `None` for the management addresses, which need not be in one subnet.
fn storage_network(site: &Site, options: &Options, cluster: &Cluster) -> Result<Option<IpNet>> {
    let mut enrolled = site.hosts.iter().filter_map(|host| Some((host, host.address_in(cluster)?)));
    let Some(subnet) = options.storage_network else {
        let separate = enrolled.find(|(host, storage)| host.address != *storage);
        return Ok(separate.and_then(|(host, storage)| host.network.subnet_of(storage)));
    };
    match enrolled.find(|(_, storage)| !subnet.contains(storage)) {
        Some((host, storage)) => Err(refusal(
            format!("host {} already has the storage address {storage}", host.node.name),
            "omit --storage-network, or see docs/guides/hosts-and-drives.md#change-ip-addresses",
        )),
        None => Ok(Some(subnet)),
    }
}

fn members<'a>(site: &'a Site, options: &Options, cluster: &Cluster) -> Result<Vec<Member<'a>>> {
    if let Some(name) =
        options.skip.iter().find(|name| site.hosts.iter().all(|host| host.node.name != **name))
    {
        return Err(Failure::usage(format!("--skip names the unknown host {name}"), "pvecm nodes"));
    }
    let subnet = storage_network(site, options, cluster)?;
    let mut members: Vec<Member> = Vec::new();
    for host in site.hosts.iter().filter(|host| !options.skip.contains(&host.node.name)) {
        let node = &host.node.name;
        let known = host.address_in(cluster);
        // With a metad of this cluster, a difference is only an interrupted join.
        if host.cluster.is_none() && host.has_node != known.is_some() {
            return Err(conflict(match known {
                Some(address) => format!("the cluster has a host at {address}, but {node} lacks its state"),
                None => format!("blockd on {node} is enrolled, but not in this cluster"),
            }));
        }
        let chosen = subnet.map_or(Some(host.address), |subnet| host.network.address_in(subnet));
        let storage =
            known.or(chosen).filter(|storage| members.iter().all(|other| other.storage != *storage));
        let storage = storage.ok_or_else(|| {
            let network = subnet.map_or("the management network".into(), |subnet| subnet.to_string());
            refusal(
                format!("host {node} has no address of its own in {network}"),
                "give it one, or use --storage-network or --skip",
            )
        })?;
        members.push(Member { host, storage, is_new: known.is_none() || !host.has_node });
    }
    Ok(members)
}
