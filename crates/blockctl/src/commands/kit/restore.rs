//! `blockctl kit restore`: brings a lost site back in a new cluster. See `docs/guides/disaster-recovery.md`.
//!
//! The command stores nothing. Each step first looks whether its object exists, and never replaces one, so the command can
//! be repeated after an interruption. All that it reads from the repository is untrusted, so whatever gives access to data or
//! runs a program is only printed for review.

use super::{add_repository, install_keys, read, report};
use crate::commands::backup::access;
use crate::commands::job;
use crate::commands::restore::{Decisions, run_until_decided};
use crate::prelude::*;
use protection_rules::backups::matches_pattern;
use proto::names::project_of;
use repository::site::{ShareClients, Site, Volume};
use std::collections::{BTreeMap, BTreeSet};

/// The properties that name drives or hosts of the old site.
const PLACEMENT: [&str; 4] = ["pool", "media", "zones", "failure_domain"];
/// The fields of a plan's backups that name a program.
const HOOKS: [(&str, &str); 3] = [("freeze_hook", "freeze"), ("thaw_hook", "thaw"), ("test_hook", "test")];

/// Restore a lost site in this cluster: its classes, projects and plans, and then its guests and shares.
///
/// The command shows what it will do, starts no guest, and can be repeated. The repositories stay read-only, and the plans
/// make and delete no backups, until you declare the old site gone with `repository set NAME --take-over`.
///
/// Users, grants, hooks, alert targets and the clients of shares are not restored, but listed for your review.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "kit restore blockd-kit.age --dry-run",
    "kit restore blockd-kit.age --url nas=nfs://10.0.0.9/backups --allow networks",
    "kit restore blockd-kit.age vm-100 'shop/*' '*'",
))]
pub struct Restore {
    /// File that `kit save` wrote.
    file: PathBuf,
    /// Names or patterns of the guests, in the order in which to restore them [default: all that the site had]
    #[arg(value_name = "GUEST")]
    guests: Vec<String>,
    /// New address of a repository. Can be repeated.
    #[arg(long, value_name = "NAME=URL", value_parser = parse_address)]
    url: Vec<(String, String)>,
    /// Leave the stored configurations of Proxmox VE out.
    #[arg(long)]
    disks_only: bool,
    #[command(flatten)]
    decisions: Decisions,
}

fn parse_address(text: &str) -> Result<(String, String), &'static str> {
    let (name, url) = text.split_once('=').ok_or("expected NAME=URL, such as nas=nfs://10.0.0.9/backups")?;
    Ok((name.into(), url.into()))
}

/// The lost site, as the repositories describe it.
#[derive(Default)]
struct Findings {
    site: Site,
    /// When the site was described, in seconds since 1970. `None` if no backup has a description.
    described: Option<u64>,
    /// The guests that have backups of all their disks, each with the time of its newest in Unix milliseconds.
    guests: BTreeMap<String, u64>,
    /// The newest backup of each volume, by the volume's ID at the lost site.
    newest: BTreeMap<u64, Backup>,
}

/// A backup, with the names that its volume and its guest had at that time.
struct Backup {
    id: String,
    volume: String,
    guest: String,
    taken_ms: u64,
}

/// Removes the owner from the name of a guest.
fn without_owner(guest: &str) -> &str {
    guest.split(':').next().unwrap_or_default()
}

impl Findings {
    async fn add(&mut self, entry: &v1::KitRepository) -> Result<()> {
        let opened = access::open(entry.access.clone().unwrap_or_default()).await?;
        let cluster = entry.access.as_ref().and_then(|access| access.recovered_from.as_deref());
        let manifests = opened.list(None).await?.backups;
        let mut disks_found = BTreeMap::<_, u32>::new();
        for manifest in manifests.iter().filter(|manifest| cluster.is_none_or(|id| id == manifest.cluster)) {
            let backup = repository::cluster::entry(manifest, false);
            if !backup.is_metadata {
                let derived = || schema::guests::key_of(&backup.volume, &BTreeMap::new()).name;
                let name = backup.guest.as_ref().map_or_else(derived, |guest| guest.name.clone());
                let found = disks_found.entry((name.clone(), backup.instant.clone())).or_default();
                *found += 1;
                if backup.guest.as_ref().is_none_or(|guest| *found >= guest.disks) {
                    let newest_ms = self.guests.entry(name.clone()).or_default();
                    *newest_ms = backup.taken_ms.max(*newest_ms);
                }
                let taken_ms = backup.taken_ms;
                if self.newest.get(&backup.volume_id).is_none_or(|other| other.taken_ms <= taken_ms) {
                    self.newest.insert(
                        backup.volume_id,
                        Backup { id: backup.id, volume: backup.volume, guest: name, taken_ms },
                    );
                }
            } else if Some(manifest.time) >= self.described
                && let Some(site) = Site::decode(manifest)
            {
                self.site = site;
                self.described = Some(manifest.time);
            }
        }
        Ok(())
    }

    /// Returns the newest backup of each volume that the site had, with the last names of that volume.
    fn last_backups(&self) -> impl Iterator<Item = (&Backup, &Volume)> {
        self.site.volumes.iter().filter_map(|(id, volume)| Some((self.newest.get(id)?, volume)))
    }

    /// Returns the volumes that were renamed after their last backups.
    fn renamed(&self) -> impl Iterator<Item = (&Backup, &Volume)> {
        let described_ms = self.described.unwrap_or(0).saturating_mul(1000);
        self.last_backups()
            .filter(move |(backup, volume)| backup.volume != volume.name && backup.taken_ms <= described_ms)
    }

    /// Returns whether a later backup of another volume has the same name, so that the restore of that name omits this one.
    fn is_shadowed(&self, backup: &Backup) -> bool {
        self.newest.values().any(|other| other.volume == backup.volume && other.taken_ms > backup.taken_ms)
    }

    /// Returns whether the guest existed when the site was lost, perhaps under another name, as far as the repository tells.
    fn has_existed(&self, guest: &str) -> bool {
        self.site.guests.iter().any(|name| without_owner(name) == guest)
            || self.last_backups().any(|(backup, _)| backup.guest == guest)
            || self.described.is_none_or(|time| self.guests[guest] / 1000 > time)
    }

    /// Returns the site's guests that have no complete backup.
    fn without_backup(&self) -> Vec<&String> {
        let has_backup = |guest: &str| {
            self.guests.contains_key(without_owner(guest))
                || self
                    .last_backups()
                    .any(|(backup, volume)| volume.guest == guest && self.guests.contains_key(&backup.guest))
        };
        self.site.guests.iter().filter(|guest| !has_backup(guest)).collect()
    }

    /// Reports the volumes of `guests` that return under an earlier name, or not at all.
    fn report_renames(&self, guests: &[String], results: &mut Vec<(String, Result<String>)>) {
        for (backup, volume) in self.renamed().filter(|(backup, _)| guests.contains(&backup.guest)) {
            let (old, new) = (quoted(&backup.volume), quoted(&volume.name));
            let result = if self.is_shadowed(backup) {
                let message =
                    format!("its last backup has the name {old}, which another volume has taken since");
                let fix = format!("blockctl backup restore {} --as {new}", quoted(&backup.id));
                Err(Failure::new(ErrorCode::GUEST_ID_REUSED, message).fix(fix))
            } else {
                Ok(format!(
                    "Its data is in {old}, the name of its last backup. Afterwards, run: blockctl volume rename {old} {new}"
                ))
            };
            results.push((format!("Volume {new}"), result));
        }
    }

    /// Returns the guests to restore, in the order of the patterns. A deleted guest must be named without a wildcard.
    fn choose(&self, patterns: &[String]) -> Result<Vec<String>> {
        let mut chosen = Vec::new();
        for pattern in patterns {
            let is_wanted = |guest: &&String| {
                *guest == pattern || (matches_pattern(pattern, guest) && self.has_existed(guest))
            };
            let matching = Vec::from_iter(self.guests.keys().filter(is_wanted));
            if matching.is_empty() && pattern != "*" {
                let failure = Failure::new(
                    ErrorCode::UNKNOWN_GUEST_OR_POINT,
                    format!("the repositories have no backup of a guest {pattern}"),
                );
                return Err(
                    failure.fix("to see the guests, repeat the command with --dry-run and without names")
                );
            }
            for guest in matching {
                if !chosen.contains(guest) {
                    chosen.push(guest.clone());
                }
            }
        }
        Ok(chosen)
    }

    fn describe(&self, kit: &v1::KitContents, guests: &[String]) -> String {
        let Site { classes, projects, plans, shares, .. } = &self.site;
        let names = |all: &BTreeMap<String, Value>| list(&Vec::from_iter(all.keys()));
        let deleted = self.guests.keys().filter(|guest| !self.has_existed(guest) && !guests.contains(guest));
        let dated = |guest: &String| format!("\n  {guest}, from {}", format_date(self.guests[guest]));

        let mut text = details(&[
            ("Site", kit.cluster_name.clone()),
            (
                "Settings from",
                self.described
                    .map_or("no backup has any".into(), |time| format_date(time.saturating_mul(1000))),
            ),
            ("Classes", names(classes)),
            ("Projects", names(projects)),
            ("Plans", names(plans)),
            ("Shares", list(&Vec::from_iter(shares.keys()))),
            ("Without a backup", list(&self.without_backup())),
            (
                "Renamed since",
                list(&Vec::from_iter(
                    self.renamed().map(|(backup, volume)| format!("{} to {}", backup.volume, volume.name)),
                )),
            ),
            ("Deleted", list(&Vec::from_iter(deleted))),
        ]);
        text += &format!("\nGuests, in this order:{}", String::from_iter(guests.iter().map(dated)));
        printable(&text)
    }
}

/// Keeps a text from a repository from controlling the terminal.
fn printable(text: &str) -> String {
    text.replace(|letter: char| letter.is_control() && letter != '\n', "?")
}

/// Quotes a word from a repository, so that a printed command does only what it shows.
fn quoted(word: &str) -> String {
    let is_plain = word.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_./,:=".contains(letter));
    if is_plain { word.into() } else { format!("'{}'", word.replace(['\'', '\n'], "?")) }
}

impl Restore {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let mut kit = read(&self.file)?;
        self.change_addresses(&mut kit)?;
        let mut findings = Findings::default();
        let mut results = Vec::new();
        let mut reachable = Vec::new();
        for entry in &kit.repositories {
            match findings.add(entry).await {
                Ok(()) => reachable.push(entry.clone()),
                Err(failure) => {
                    let fix = format!("if it has another address, add --url {}=URL", entry.name);
                    results.push((format!("Repository {}", entry.name), Err(failure.fix(fix))));
                }
            }
        }
        if reachable.is_empty() {
            return Ok(report("kit.restore/1", &kit, results));
        }

        let all = ["*".to_owned()];
        let guests = findings.choose(if self.guests.is_empty() { &all } else { &self.guests })?;
        let summary = findings.describe(&kit, &guests);
        if context.dry_run {
            let mut output = report("kit.restore/1", &kit, results);
            output.json.insert("guests".into(), json!(guests));
            output.text += &format!("\n{summary}\nNothing was changed");
            return Ok(output);
        }
        eprintln!("{summary}\n");
        let action = format!("restore {} of site {}", count(guests.len(), "guest"), kit.cluster_name);
        let change = context.destructive_change(&action, &kit.cluster_name)?;
        let control = change.control();

        if !kit.wrapping_secrets.is_empty() {
            results.push(("Wrapping keys".to_owned(), install_keys(context, &kit.wrapping_secrets)));
        }
        for entry in reachable {
            results.push((format!("Repository {}", entry.name), add_repository(context, entry).await));
        }
        let assignments = restore_settings(control, &findings.site, &guests, &mut results).await?;
        for (index, guest) in guests.iter().enumerate() {
            eprintln!("Restoring {} ({} of {})", printable(guest), index + 1, guests.len());
            results.push((format!("Guest {guest}"), self.restore_guest(&change, guest).await));
        }
        findings.report_renames(&guests, &mut results);
        for name in findings.site.shares.keys() {
            // The volume with that name now has the data of another one.
            if findings.renamed().any(|(backup, _)| backup.volume == *name) {
                continue;
            }
            if let Ok(volume) = control.volume(name).await {
                results.push((format!("Share {name}"), restore_share(control, volume).await));
            }
        }

        let mut output = report("kit.restore/1", &kit, results);
        let lost = findings.without_backup();
        if !lost.is_empty() {
            output.text += &format!("\nNot restored, because they have no backup: {}", list(&lost));
        }
        output.json.insert("without_backup".into(), json!(lost));
        let review = [assignments, review(&findings.site)].concat();
        output.text = printable(&format!("{}\n{}", output.text, next_steps(control, &review).await?));
        output.json.insert("guests".into(), json!(guests));
        output.json.insert("review".into(), json!(review));
        Ok(output)
    }

    fn change_addresses(&self, kit: &mut v1::KitContents) -> Result<()> {
        let names = list(&Vec::from_iter(kit.repositories.iter().map(|entry| &entry.name)));
        for (name, url) in &self.url {
            let entry = kit.repositories.iter_mut().find(|entry| entry.name == *name);
            let Some(access) = entry.and_then(|entry| entry.access.as_mut()) else {
                let fix = format!("name one of its repositories: {names}");
                return Err(Failure::usage(format!("the kit has no repository {name}"), fix));
            };
            access.url.clone_from(url);
        }
        Ok(())
    }

    async fn restore_guest(&self, change: &Change, guest: &str) -> Result<String> {
        let control = change.control();
        // An interrupted command has left its job running.
        let jobs = control.call(v1::ListJobsRequest {}, Rpc::list_jobs).await?.jobs;
        let is_running = |job: &&v1::Job| {
            job.kind() == v1::JobKind::Recover
                && job.state() == v1::JobState::Running
                && job.target == format!("guest {guest}")
        };
        if let Some(running) = jobs.iter().find(is_running) {
            return Ok(job::succeed(control, running.id).await?.message);
        }

        let timeline =
            control.call(v1::ShowTimelineRequest { name: guest.into() }, Rpc::show_timeline).await?;
        if timeline.guest.is_some_and(|guest| guest.state() != v1::GuestState::Absent) {
            let is_restored =
                |point: &v1::TimelinePoint| point.kind() == v1::PointKind::Backup && !point.other_guest;
            if timeline.points.iter().any(is_restored) {
                return Ok("Already present".into());
            }
            let failure =
                Failure::new(ErrorCode::GUEST_ID_REUSED, "this cluster has another guest with that name");
            return Err(failure.fix(format!(
                "choose a point from `blockctl timeline {guest}`, and restore it with --copy"
            )));
        }

        let request = v1::RestoreGuestRequest {
            name: guest.into(),
            point: "latest-backup".into(),
            disks_only: self.disks_only,
            ..self.decisions.request()
        };
        let restored = run_until_decided(change, request).await?.unwrap_or_default();
        let mut lines =
            vec![format!("Restored {} from {}", count(restored.disks.len(), "disk"), restored.point)];
        lines.extend(restored.notes);
        Ok(lines.join("\n  "))
    }
}

/// Creates the classes, projects and plans that this cluster lacks. Returns a command for each plan that has not got
/// the targets which it had at the old site.
async fn restore_settings(
    control: &Control,
    site: &Site,
    guests: &[String],
    results: &mut Vec<(String, Result<String>)>,
) -> Result<Vec<String>> {
    let present = declarative::apply::export(control).await?.config;
    let present: Value = serde_json::from_str(&present).unwrap_or_default();

    // A backup of version 0.3.0 describes no projects, but their guests need them.
    let mut projects = site.projects.clone();
    for project in BTreeSet::from_iter(guests.iter().filter_map(|guest| project_of(guest))) {
        projects.entry(project.into()).or_insert_with(|| json!({}));
    }

    // A plan takes its targets from this cluster's own plans, which could end the backups of their guests. Unless the
    // cluster has no volume, the plans are therefore created without targets.
    let is_empty =
        present.is_object() && present["volumes"].as_object().is_none_or(|volumes| volumes.is_empty());
    let mut plans = BTreeMap::new();
    let mut assignments = Vec::new();
    for (name, original) in &site.plans {
        let mut plan = without_hooks(original);
        let has_targets = match present["plans"].get(name) {
            Some(existing) => !targets(existing).is_empty(),
            None => is_empty,
        };
        if !has_targets && let Some(fields) = plan.as_object_mut() {
            fields.insert("for".into(), json!([]));
            assignments.extend(assign_targets(name, &targets(original)));
        }
        plans.insert(name.clone(), plan);
    }

    let sections =
        [("Class", "classes", &site.classes), ("Project", "projects", &projects), ("Plan", "plans", &plans)];
    for (noun, section, entries) in sections {
        // A plan that exempts its guests needs a confirmation. It is safe, because no new plan applies to a guest yet.
        let confirm = section == "plans";
        for (name, entry) in entries {
            let result = match present[section].get(name) {
                Some(_) => Ok("Already present".into()),
                None => create(control, section, name, entry, confirm).await,
            };
            results.push((format!("{noun} {name}"), result));
        }
    }
    Ok(assignments)
}

fn targets(plan: &Value) -> Vec<&str> {
    plan["for"].as_array().into_iter().flatten().filter_map(Value::as_str).collect()
}

/// Returns the command that gives a plan these targets, unless there are none.
fn assign_targets(plan: &str, targets: &[&str]) -> Option<String> {
    let options = String::from_iter(targets.iter().map(|target| format!(" --for {}", quoted(target))));
    (!targets.is_empty()).then(|| format!("blockctl plan set {}{options}", quoted(plan)))
}

fn without_hooks(plan: &Value) -> Value {
    let mut plan = plan.clone();
    let entries = plan.get_mut("backups").and_then(Value::as_array_mut).into_iter().flatten();
    for entry in entries.filter_map(Value::as_object_mut) {
        entry.retain(|field, _| HOOKS.iter().all(|(hook, _)| hook != field));
    }
    plan
}

/// Creates one object. If this cluster lacks the drives that it names, it is created without its placement.
async fn create(
    control: &Control,
    section: &str,
    name: &str,
    entry: &Value,
    confirm: bool,
) -> Result<String> {
    let apply = async |entry: &Value| {
        let file = json!({"schema": declarative::apply::SCHEMA, section: {name: entry}}).to_string();
        declarative::apply::serve(control, v1::ApplyConfigRequest { file, confirm, ..Default::default() })
            .await
    };
    let Err(refusal) = apply(entry).await else { return Ok("Created".into()) };

    let mut reduced = entry.clone();
    let mut omitted = Vec::new();
    if let Some(properties) = reduced.as_object_mut() {
        omitted.extend(PLACEMENT.into_iter().filter(|key| properties.remove(*key).is_some()));
    }
    if omitted.is_empty() {
        return Err(refusal);
    }
    apply(&reduced).await?;
    Ok(format!("Created without {}, which this cluster refuses: {}", list(&omitted), refusal.message))
}

/// Makes a restored volume a share that admits no client.
async fn restore_share(control: &Control, volume: v1::Volume) -> Result<String> {
    if volume.share.is_some() {
        return Ok("Already present".into());
    }
    let request = v1::CreateShareRequest {
        name: volume.name,
        existing: true,
        request_id: request_id(),
        ..Default::default()
    };
    control.call(request, Rpc::create_share).await?;
    Ok("Created without clients".into())
}

/// Returns the command that admits a share's former clients, if it had any.
fn admit_clients(
    share: &str,
    ShareClients { hosts, address, allow, allow_root }: &ShareClients,
) -> Option<String> {
    let or_none = |value: &str| quoted(if value.is_empty() { "none" } else { value });
    let (hosts, allow) = (or_none(&hosts.join(",")), or_none(&allow.join(",")));
    let share = quoted(share);
    if !address.is_empty() && address != "none" {
        let roots =
            text_if(!allow_root.is_empty(), format!(" --allow-root {}", quoted(&allow_root.join(","))));
        return Some(format!(
            "blockctl share set {share} --hosts {hosts} --address {} --allow {allow}{roots}",
            quoted(address)
        ));
    }
    (hosts != "none").then(|| format!("blockctl share set {share} --hosts {hosts}"))
}

/// Returns a command or a reminder for each setting that gives access or runs a program.
fn review(site: &Site) -> Vec<String> {
    let mut lines = Vec::new();
    for (name, rights) in &site.users {
        let (role, project) = rights.split_once(':').unwrap_or((rights, ""));
        let project = text_if(!project.is_empty(), format!(" --project {}", quoted(project)));
        let name = quoted(name);
        lines.push(format!("blockctl user create {name} --role {}{project} --output {name}", quoted(role)));
    }
    for grant in &site.grants {
        let mode = text_if(grant.read_only, " --read-only");
        lines.push(format!("blockctl volume grant {} {}{mode}", quoted(&grant.volume), quoted(&grant.user)));
    }
    lines.extend(site.shares.iter().filter_map(|(share, clients)| admit_clients(share, clients)));

    for (plan, entry) in &site.plans {
        for backups in entry["backups"].as_array().into_iter().flatten() {
            let repository = quoted(backups["repository"].as_str().unwrap_or_default());
            for (field, kind) in HOOKS {
                let Some(hook) = backups[field].as_str() else { continue };
                let hook = quoted(&format!("{kind}={hook}"));
                lines.push(format!(
                    "blockctl plan set {} --repository {repository} --hook {hook}",
                    quoted(plan)
                ));
            }
        }
    }
    for (name, kind) in &site.alert_targets {
        lines.push(format!("# The alert target {} ({}) needs its address again", quoted(name), quoted(kind)));
    }
    lines
}

async fn next_steps(control: &Control, review: &[String]) -> Result<String> {
    let mut lines = vec!["\nNo guest was started.".to_owned()];
    if !review.is_empty() {
        lines.push("The old site also had the following. Run only the commands that you recognize:".into());
        lines.extend(review.iter().map(|line| format!("  {line}")));
    }
    for repository in control.call(v1::ListRequest {}, Rpc::list_repositories).await?.repositories {
        if repository.awaits_take_over {
            let name = repository.name;
            lines.push(format!(
                "Backups to {name} are paused. Once the old site is gone for good, run: blockctl repository set {name} --take-over"
            ));
        }
    }
    Ok(lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings() -> Findings {
        let guests = [("deleted", 5), ("new", 20), ("shop/db", 9), ("web", 9)];
        Findings {
            site: Site { guests: vec!["shop/db".into(), "web:site".into()], ..Site::default() },
            described: Some(10),
            guests: guests.map(|(name, time)| (name.to_owned(), time * 1000)).into(),
            newest: BTreeMap::new(),
        }
    }

    #[test]
    fn guests_follow_the_order_of_the_patterns_and_deleted_ones_need_their_names() {
        let choose = |words: &str| findings().choose(&Vec::from_iter(words.split(' ').map(String::from)));
        assert_eq!(choose("web *").unwrap(), ["web", "new", "shop/db"]);
        assert_eq!(choose("deleted shop/*").unwrap(), ["deleted", "shop/db"]);
        assert!(choose("typo").is_err());
    }

    #[test]
    fn a_renamed_volume_is_restored_or_reported() {
        let mut findings = findings();
        for (id, old, new, taken_ms) in
            [(1, "deleted", "www", 5000), (2, "web", "old", 1000), (3, "web", "web", 9000)]
        {
            findings.site.volumes.insert(id, Volume { name: new.into(), guest: new.into() });
            findings
                .newest
                .insert(id, Backup { id: format!("b{id}"), volume: old.into(), guest: old.into(), taken_ms });
        }
        let mut results = Vec::new();
        findings.report_renames(&findings.choose(&["*".into()]).unwrap(), &mut results);
        assert!(results[0].1.as_ref().unwrap().ends_with("blockctl volume rename deleted www"));
        assert_eq!(results[1].1.as_ref().unwrap_err().fix, "blockctl backup restore b2 --as old");
    }

    #[test]
    fn a_forged_name_cannot_extend_a_command_for_review() {
        let users = [("x'; rm -rf /\n".to_owned(), "admin".to_owned())].into();
        let lines = review(&Site { users, ..Site::default() });
        assert_eq!(lines, ["blockctl user create 'x?; rm -rf /?' --role admin --output 'x?; rm -rf /?'"]);
    }

    #[test]
    fn hooks_are_left_out_of_a_plan_and_listed() {
        let plan = json!({"backups": [{"repository": "nas", "freeze_hook": "pg"}]});
        assert_eq!(without_hooks(&plan), json!({"backups": [{"repository": "nas"}]}));
        let site = Site { plans: [("p".to_owned(), plan)].into(), ..Site::default() };
        assert_eq!(review(&site), ["blockctl plan set p --repository nas --hook freeze=pg"]);
    }
}
