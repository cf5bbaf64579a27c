//! `blockctl restore`. See `docs/guides/protection.md`.
//!
//! The cluster selects the point and runs the job. The command only asks, and follows that job.

mod consent;
mod minute;

pub use consent::consent;
pub use minute::parse_point;

use super::key::export_reminder;
use super::{job, share};
use crate::claim;
use crate::prelude::*;
use std::io::IsTerminal;

const SCHEMA: &str = "guest.restore/1";

/// Return a guest to a minute, a snapshot or a backup, or bring it back from the trash.
///
/// All disks return to the same instant, and a guest of Proxmox VE gets its configuration back. In place, the guest
/// must be stopped, and its present state is kept as a new point. The guest is never started.
///
/// Stored settings that reach the host, such as a hook script, each need a decision. So do changes of the networks, the
/// firewall and the start at boot. `--yes` allows none of them. Only root on a host of Proxmox VE can allow a setting that
/// reaches the host, unless the guest has it now.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "restore 100 14:32",
    "restore vm-100 latest-backup --copy",
    "restore vm-100 trash",
    "restore vm-100-disk-1 @monday --as tmp",
))]
pub struct Restore {
    /// Name of a guest or of one disk, or the number or name of a guest in Proxmox VE. It need not exist any more.
    guest: String,
    /// A point from `timeline`, latest-snapshot, latest-backup, trash, or a minute: 14:32, 2026-11-22T14:32 or
    /// "20 minutes ago". Times are in this machine's time zone, unless they end in Z, UTC or an offset such as +01:00.
    #[arg(value_parser = minute::parse_point)]
    point: String,
    /// Restore as a new guest with a free id or with -copy in its name, and leave the guest as it is.
    #[arg(long)]
    copy: bool,
    /// Restore as a new guest with this name or id, and leave the guest as it is.
    #[arg(long = "as", value_name = "NAME", conflicts_with = "copy", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    new_name: Option<String>,
    /// Leave the stored configuration out.
    #[arg(long, conflicts_with = "storage")]
    disks_only: bool,
    /// Leave the disks as they are, and restore only the configuration of a minute or a snapshot.
    #[arg(long, conflicts_with_all = ["disks_only", "copy", "new_name"])]
    configuration_only: bool,
    /// Proxmox VE storage for new disks [default: the original one]
    #[arg(long, value_name = "ID")]
    storage: Option<String>,
    #[command(flatten)]
    decisions: Decisions,
    /// If the backup is damaged, restore all that is sound or found elsewhere. The lost ranges are listed, and read as
    /// errors until they are overwritten.
    #[arg(long)]
    skip_damaged: bool,
    /// Grant the disks to this user of a Kubernetes driver, and print the objects for `kubectl create`.
    #[arg(long, value_name = "USER", conflicts_with_all = ["copy", "new_name", "no_wait"])]
    kubernetes: Option<String>,
    #[command(flatten)]
    waiting: job::Waiting,
}

/// The answers, given in advance, to the questions that a restore asks.
#[derive(clap::Args, Debug)]
pub struct Decisions {
    /// Restore this setting. A first attempt lists the ids. Also accepts networks, firewall, onboot, and missing-disks for
    /// a point that lacks a disk. Can be repeated.
    #[arg(long, value_name = "ID")]
    allow: Vec<String>,
    /// Leave this setting out, or as it is now. Can be repeated.
    #[arg(long, value_name = "ID")]
    omit: Vec<String>,
}

impl Decisions {
    /// Returns a request that has only these answers.
    pub fn request(&self) -> v1::RestoreGuestRequest {
        v1::RestoreGuestRequest { allow: self.allow.clone(), omit: self.omit.clone(), ..Default::default() }
    }
}

/// Restores a point. At a terminal, it asks about the settings that need a decision, and tries again. Returns `None` for a
/// dry run.
pub async fn run_until_decided(
    change: &Change,
    mut request: v1::RestoreGuestRequest,
) -> Result<Option<v1::GuestRestored>> {
    let control = change.control();
    loop {
        request.request_id = request_id();
        consent(change, &request.allow)?;
        let Some(started) = change.send(request.clone(), Rpc::restore_guest).await? else { return Ok(None) };
        match job::succeed(control, started.id).await {
            Err(failure) if failure.code == ErrorCode::HOST_SETTINGS_UNCONFIRMED => {
                let query = v1::ListHostSettingsRequest { job: started.id };
                let settings = control.call(query, Rpc::list_host_settings).await?.settings;
                if settings.is_empty() || !std::io::stdin().is_terminal() {
                    return Err(settings
                        .iter()
                        .fold(failure, |failure, setting| failure.cause(describe(setting))));
                }
                decide(settings, &mut request)?;
            }
            ended => return Ok(Some(ended?.result().unwrap_or_default())),
        }
    }
}

impl Restore {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let guest = &crate::guests::resolve(&context.control()?, &self.guest).await?;
        let point = &self.point;
        let copy = self.copy || self.new_name.is_some();
        let action = if copy {
            format!("restore {point} of {guest} as {}", self.new_name.as_deref().unwrap_or("a new guest"))
        } else {
            format!("restore {guest} to {point}, and keep any state that this replaces")
        };
        if !copy {
            check_not_served(&context.control()?, guest).await?;
        }
        let change = context.risky_change(&localize(&action), guest, !copy)?;
        let control = change.control();
        if let Some(user) = &self.kubernetes {
            claim::objects::check_driver(control, user, Some(guest.as_str())).await?;
        }
        let request = v1::RestoreGuestRequest {
            name: guest.clone(),
            point: point.clone(),
            copy,
            new_name: self.new_name.clone().unwrap_or_default(),
            disks_only: self.disks_only,
            storage: self.storage.clone().unwrap_or_default(),
            configuration_only: self.configuration_only,
            skip_damaged: self.skip_damaged,
            request_id: request_id(),
            ..self.decisions.request()
        };
        if self.waiting.no_wait {
            consent(&change, &request.allow)?;
            let started = change.send(request, Rpc::restore_guest).await?;
            return Ok(started.map_or_else(|| change.preview(), |started| job::started(SCHEMA, &started)));
        }
        let Some(result) = run_until_decided(&change, request).await? else { return Ok(change.preview()) };

        let v1::GuestRestored { guest: restored, point, previous, notes, disks } = &result;
        let mut lines = vec![if copy {
            localize(&format!("Restored {point} of {guest} as {restored}"))
        } else {
            localize(&format!("Restored {restored} to {point}"))
        }];
        lines.extend(
            previous
                .iter()
                .map(|previous| format!("To undo this, run: blockctl restore {restored} {previous}")),
        );
        lines.extend(notes.iter().map(|note| note.replace(char::is_control, " ")));
        lines.extend(share_reminder(control, guest, &result).await);
        let text = lines.join("\n") + &key_reminder(control, &result, copy).await;
        let output = Output::new(SCHEMA, json::of(&result), text);
        match &self.kubernetes {
            Some(user) => claim::hand_over_all(control, user, disks, output).await,
            None => Ok(output),
        }
    }
}

/// Refuses a share that is served. The job would refuse it too, but with the remedy for a running guest.
async fn check_not_served(control: &Control, name: &str) -> Result<()> {
    // A guest need not be a volume, and need not exist.
    if !control.volume(name).await.is_ok_and(|volume| volume.share.as_ref().is_some_and(share::is_served)) {
        return Ok(());
    }
    Err(Failure::new(ErrorCode::SHARE_IN_USE, format!("Share {name} is in use"))
        .cause("it is being served")
        .fix(format!("unmount it and run `blockctl share stop {name}`, or restore a copy with --copy")))
}

/// Says how to serve the result if `guest` is a share. A restore neither starts a share nor shares a copy.
async fn share_reminder(control: &Control, guest: &str, result: &v1::GuestRestored) -> Option<String> {
    let [disk] = &result.disks[..] else { return None };
    let name = &disk.volume;
    let restored = control.volume(name).await.ok()?;
    if let Some(share) = restored.share {
        // If the share needs a confirmation first, the job's notes say so.
        let may_start = share.stopped && share.problem.is_empty();
        return may_start.then(|| format!("To serve the share again, run: blockctl share start {name}"));
    }
    control.volume(guest).await.ok()?.share?;
    Some(format!("To mount the copy, share it first: blockctl share create {name} --hosts all"))
}

/// Returns the reminder for new keys. A volume that was rolled back or has only returned keeps its key.
async fn key_reminder(control: &Control, result: &v1::GuestRestored, copy: bool) -> String {
    let has_returned = result.point.starts_with("trash:") || result.point.starts_with("before:");
    if !copy && (has_returned || result.previous().starts_with('@')) {
        return String::new();
    }
    for disk in &result.disks {
        let reminder = export_reminder(&control.volume(&disk.volume).await.unwrap_or_default());
        if !reminder.is_empty() {
            return reminder;
        }
    }
    String::new()
}

/// Escapes the untrusted texts, so that they cannot hide a part of themselves on a terminal.
fn describe(setting: &v1::HostSetting) -> String {
    let v1::HostSetting { id, value, reason, .. } = setting;
    let warning =
        if consent::is_id_of(id, value) { "" } else { ". Do not allow it: this id stands for another value" };
    format!(
        "{} is \"{}\" ({}){warning}",
        id.escape_default(),
        value.escape_default(),
        reason.replace(char::is_control, " ")
    )
}

/// Asks about each setting, and adds the answers to the request.
fn decide(settings: Vec<v1::HostSetting>, request: &mut v1::RestoreGuestRequest) -> Result<()> {
    for setting in settings {
        eprint!("This setting needs a decision: {}\nType allow or omit: ", describe(&setting));
        match read_line("the terminal")?.trim() {
            "allow" => request.allow.push(setting.id),
            "omit" => request.omit.push(setting.id),
            _ => {
                let failure = Failure::new(ErrorCode::HOST_SETTINGS_UNCONFIRMED, "nothing was restored");
                return Err(failure.fix("repeat the command, and answer allow or omit for each setting"));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_value_cannot_control_the_terminal() {
        let value = "evil\r\u{1b}[2K\u{202e}harmless".to_owned();
        let text = describe(&v1::HostSetting { id: "args:1\n".into(), value, ..Default::default() });
        assert!(text.contains("evil") && text.chars().all(|c| c == ' ' || c.is_ascii_graphic()), "{text:?}");
    }
}
