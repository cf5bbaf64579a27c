//! `blockctl proxmox add-share`, which mounts a share on all nodes and adds it as storage.

use super::Lock;
use super::decide::Plan;
use super::mount::{Mount, MountState};
use super::site::Storage;
use super::step::Step;
use crate::Result;
use crate::firewall::Additions;
use crate::membership::is_enrolled;
use crate::nodes::{self, Node};
use errors::{ErrorCode, Failure};
use grpc::v1::{self, ShareState};
use proto::names;
use proto::text::list;

/// The state of one share on all nodes, and the exclusive right to change it.
pub struct ShareSetup {
    site: ShareSite,
    lock: Lock,
}

#[derive(Debug)]
struct ShareSite {
    mount: Mount,
    hosts: Vec<(Node, Presence)>,
    storages: Vec<Storage>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Presence {
    Offline,
    /// The node is not a storage host, so it has no credential for the share.
    Outsider(MountState),
    Member(MountState),
}

impl ShareSetup {
    /// Examines all nodes without changing them.
    ///
    /// # Errors
    ///
    /// Fails if `share` is not a valid name, if a node that is online does not respond, or if a setup is running.
    pub fn survey(share: &str) -> Result<ShareSetup> {
        // The name becomes a part of paths and of unit files.
        share.splitn(2, '/').try_for_each(names::check).map_err(|error| {
            let failure =
                Failure::new(ErrorCode::INVALID_NAME, format!("{share:?} is not the name of a share"));
            failure.cause(error.to_string()).fix("blockctl share list")
        })?;
        let mount = Mount { share: share.into() };
        let nodes = nodes::list()?;
        let local = nodes::local(&nodes);
        let lock = Lock::take(nodes.iter().find(|node| node.online).unwrap_or(local))?;
        let survey = |node: &Node| -> Result<(Node, Presence)> {
            let presence = if !node.online {
                Presence::Offline
            } else if is_enrolled(node, "blockd")? {
                Presence::Member(mount.state(node)?)
            } else {
                Presence::Outsider(mount.state(node)?)
            };
            Ok((node.clone(), presence))
        };
        let hosts = nodes::on_each(&nodes, survey).into_iter().collect::<Result<_>>()?;
        Ok(ShareSetup { site: ShareSite { mount, hosts, storages: local.get("/storage")? }, lock })
    }

    /// Returns the steps that are missing. `storage` is the ID for a new storage.
    ///
    /// # Errors
    ///
    /// Fails if the share is stopped, or if the ID is invalid or taken.
    pub fn plan(&self, share: &v1::Share, storage: Option<&str>) -> Result<Plan> {
        let nodes = Vec::from_iter(self.site.hosts.iter().map(|(node, _)| node.clone()));
        let mut plan = self.site.plan(share, storage)?;
        let additions = Additions::find(&nodes, &[])?;
        if !additions.is_empty() {
            plan.steps.insert(0, (nodes::local(&nodes).clone(), Step::OpenFirewall(additions)));
        }
        Ok(plan)
    }

    /// Returns the steps that remove the storage and the mounts.
    pub fn plan_removal(&self) -> Plan {
        self.site.plan_removal()
    }

    /// Runs the steps, and passes a line about each to `report`.
    ///
    /// # Errors
    ///
    /// Stops at the first failure. A new plan continues from there.
    pub fn run(mut self, plan: &Plan, report: impl Fn(&str)) -> Result<()> {
        self.lock.run(plan, report)
    }
}

/// Returns whether Proxmox VE accepts `id` for a storage.
fn is_storage_id(id: &str) -> bool {
    id.len() >= 2
        && names::check(id).is_ok()
        && id.starts_with(|first: char| first.is_ascii_alphabetic())
        && id.ends_with(|last: char| last.is_ascii_alphanumeric())
}

impl ShareSite {
    fn refusal(&self, cause: impl AsRef<str>, fix: impl Into<String>) -> Failure {
        let message = format!("cannot add share {} to Proxmox VE", self.mount.share);
        Failure::new(ErrorCode::PROXMOX_SETUP_REFUSED, message).cause(cause).fix(fix)
    }

    fn local(&self) -> &(Node, Presence) {
        self.hosts.iter().find(|(node, _)| node.is_local).expect("the list contains this host")
    }

    fn names(&self, is_selected: impl Fn(Presence) -> bool) -> Vec<&str> {
        self.hosts
            .iter()
            .filter(|(_, presence)| is_selected(*presence))
            .map(|(node, _)| node.name.as_str())
            .collect()
    }

    /// Returns the storage of the share, whatever its ID.
    fn storage(&self) -> Option<&Storage> {
        let path = Some(self.mount.directory());
        self.storages.iter().find(|storage| storage.r#type == "dir" && storage.path == path)
    }

    /// Returns a plan without steps, with a note if nodes are offline.
    fn new_plan(&self) -> Plan {
        let offline = self.names(|presence| presence == Presence::Offline);
        let note = format!("Run the command again when these hosts are online: {}.", list(&offline));
        Plan { notes: Vec::from_iter((!offline.is_empty()).then_some(note)), ..Plan::default() }
    }

    fn plan(&self, share: &v1::Share, id: Option<&str>) -> Result<Plan> {
        let name = &self.mount.share;
        let (local, presence) = self.local();
        if !matches!(presence, Presence::Member(_)) {
            return Err(self.refusal("this host is not a storage host", "run the command on one that is"));
        }
        if matches!(share.state(), ShareState::Stopped | ShareState::Failed) || share.stopped {
            return Err(self.refusal("it is not served", format!("blockctl share start {name}")));
        }
        let mut plan = self.new_plan();
        if !share.hosts.as_ref().is_some_and(|hosts| hosts.all) {
            plan.steps.push((local.clone(), Step::GiveShare(name.clone())));
        }
        for (node, presence) in &self.hosts {
            if matches!(presence, Presence::Member(MountState::Absent | MountState::Partial)) {
                plan.steps.push((node.clone(), Step::Mount(self.mount.clone())));
            }
        }
        let id = match self.storage() {
            Some(storage) => self.review_storage(&mut plan, storage, id)?,
            None => self.add_storage(&mut plan, id)?,
        };
        if share.floating.is_some() || !share.attached.is_empty() {
            plan.notes
                .push("The share has other clients. They can change hook scripts, which run as root.".into());
        }
        plan.next = format!("Upload ISO images and container templates to the storage {id}.");
        Ok(plan)
    }

    /// Returns the ID of the new storage.
    fn add_storage(&self, plan: &mut Plan, id: Option<&str>) -> Result<String> {
        let id = id.map_or_else(|| self.mount.share.replace('/', "-"), String::from);
        if !is_storage_id(&id) {
            let fix = "choose an ID with --storage that begins with a letter and has at least two characters";
            return Err(self.refusal(format!("Proxmox VE does not accept {id} as the ID of a storage"), fix));
        }
        if self.storages.iter().any(|storage| storage.storage == id) {
            return Err(self.refusal(format!("the storage {id} exists"), "choose another ID with --storage"));
        }
        let users = self.names(|presence| !matches!(presence, Presence::Outsider(_)));
        let nodes = (users.len() < self.hosts.len()).then(|| users.join(","));
        let step = Step::AddDirectory { name: id.clone(), mount: self.mount.clone(), nodes };
        plan.steps.push((self.local().0.clone(), step));
        Ok(id)
    }

    /// Returns the ID of the existing storage. Its settings are the administrator's, so they only get notes.
    fn review_storage(&self, plan: &mut Plan, storage: &Storage, wanted: Option<&str>) -> Result<String> {
        let id = &storage.storage;
        if wanted.is_some_and(|wanted| wanted != id.as_str()) {
            return Err(self.refusal(format!("it is already the storage {id}"), "omit --storage"));
        }
        let members = self.names(|presence| matches!(presence, Presence::Member(_)));
        if let Some(nodes) = &storage.nodes
            && members.iter().any(|name| !nodes.split(',').any(|node| node == *name))
        {
            plan.notes
                .push(format!("The storage {id} stays limited to {nodes}; see pvesm set {id} --nodes."));
        }
        if storage.content.split(',').any(|content| matches!(content, "images" | "rootdir" | "backup")) {
            plan.notes.push(format!(
                "The storage {id} accepts disks or backups. Disks belong on a storage of the type blockd, and \
                 backups outside the cluster; see pvesm set {id} --content."
            ));
        }
        Ok(id.clone())
    }

    fn plan_removal(&self) -> Plan {
        let mut plan = self.new_plan();
        // The storage goes first, so that no task starts to use a mount that is about to disappear.
        if let Some(storage) = self.storage() {
            plan.steps.push((self.local().0.clone(), Step::RemoveStorage(storage.storage.clone())));
        }
        for (node, presence) in &self.hosts {
            if let Presence::Member(state) | Presence::Outsider(state) = presence
                && *state != MountState::Absent
            {
                plan.steps.push((node.clone(), Step::Unmount(self.mount.clone())));
            }
        }
        let name = &self.mount.share;
        plan.next =
            format!("The share keeps its files. To close it, run: blockctl share set {name} --hosts none");
        plan
    }
}

#[cfg(test)]
mod tests {
    use super::MountState::{Absent, Complete, Partial};
    use super::Presence::{Member, Offline, Outsider};
    use super::*;

    fn site(hosts: &[Presence], storages: Vec<Storage>) -> ShareSite {
        let hosts = (1..).zip(hosts).map(|(number, presence)| {
            let online = *presence != Offline;
            (Node { name: format!("pve{number}"), address: None, online, is_local: number == 1 }, *presence)
        });
        ShareSite { mount: Mount { share: "lab/isos".into() }, hosts: hosts.collect(), storages }
    }

    fn storage(id: &str, path: &str) -> Storage {
        Storage { storage: id.into(), r#type: "dir".into(), path: Some(path.into()), ..Storage::default() }
    }

    fn own_storage() -> Storage {
        storage("mine", "/mnt/blockd/lab@isos/proxmox")
    }

    fn open_share() -> v1::Share {
        v1::Share { hosts: Some(v1::ShareHosts { all: true, names: Vec::new() }), ..Default::default() }
    }

    #[test]
    fn a_share_is_mounted_on_the_storage_hosts_before_it_becomes_a_storage() {
        let site = site(&[Member(Absent), Member(Absent), Outsider(Absent), Offline], Vec::new());
        let plan = site.plan(&v1::Share::default(), None).unwrap();
        let expected = [
            "pve1: give share lab/isos to all hosts",
            "pve1: mount share lab/isos at /mnt/blockd/lab@isos, now and at boot",
            "pve2: mount share lab/isos at /mnt/blockd/lab@isos, now and at boot",
            "pve1: add the storage lab-isos for pve1,pve2,pve4",
        ];
        assert_eq!(plan.lines(), expected);
        assert_eq!(plan.notes, ["Run the command again when these hosts are online: pve4."]);
    }

    #[test]
    fn a_repeated_run_mounts_the_share_only_where_it_is_missing() {
        let complete = site(&[Member(Complete); 2], vec![own_storage()]).plan(&open_share(), None).unwrap();
        assert!(complete.is_empty() && complete.notes.is_empty(), "{complete}");

        let edited = Storage { nodes: Some("pve1".into()), content: "iso,backup".into(), ..own_storage() };
        let plan =
            site(&[Member(Complete), Member(Partial)], vec![edited]).plan(&open_share(), None).unwrap();
        assert_eq!(plan.lines(), ["pve2: mount share lab/isos at /mnt/blockd/lab@isos, now and at boot"]);
        assert!(
            plan.notes[0].contains("limited to pve1") && plan.notes[1].contains("disks or backups"),
            "{plan}"
        );
    }

    #[test]
    fn an_unusable_id_or_a_stopped_share_is_refused() {
        let site = site(&[Member(Absent)], vec![storage("lab-isos", "/srv")]);
        let cause = |share: &v1::Share, id: Option<&str>| site.plan(share, id).unwrap_err().cause;
        assert_eq!(cause(&open_share(), None), "the storage lab-isos exists");
        assert!(cause(&open_share(), Some("2027")).contains("does not accept"));
        assert_eq!(cause(&v1::Share { stopped: true, ..open_share() }, Some("free")), "it is not served");
    }

    #[test]
    fn a_removal_takes_only_the_storage_of_the_share_and_then_the_mounts() {
        let hosts = [Member(Complete), Member(Absent), Outsider(Partial)];
        let plan = site(&hosts, vec![storage("lab-isos", "/srv"), own_storage()]).plan_removal();
        let expected =
            ["pve1: remove the storage mine", "pve1: unmount share lab/isos", "pve3: unmount share lab/isos"];
        assert_eq!(plan.lines(), expected);
    }
}
