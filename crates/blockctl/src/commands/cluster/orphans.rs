//! `blockctl drive list --orphans`, `recovery adopt` and `discard`: data on the drives that belongs to no known volume.
//!
//! After metadata recovery, the drives may report volumes that metad has no record of. Such a *found* volume
//! is identified by its branch ID, such as `b12`, because its name may be taken.

use crate::prelude::*;

/// Add a volume that was found on the drives after metadata recovery.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("recovery adopt b12", "recovery adopt b12 --as web-recovered"))]
pub struct Adopt {
    /// ID of the found volume, as listed by `drive list --orphans`.
    #[arg(value_name = "ID")]
    found: String,
    /// Name for the volume [default: its previous name]
    #[arg(long = "as")]
    name: Option<String>,
}

impl Adopt {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let Adopt { found, name } = self;
        let branch = parse_branch(&found)?;
        let change = context.change(&format!("adopt found volume {found}"))?;
        let request =
            v1::AdoptVolumeRequest { branch, name: name.unwrap_or_default(), request_id: request_id() };
        let Some(v1::VolumeCreated { id }) = change.send(request, Rpc::adopt_volume).await? else {
            return Ok(change.preview());
        };

        // The volume is already adopted, so a failure to look up its name must not fail the command.
        let list =
            change.control().call(v1::ListVolumesRequest {}, Rpc::list_volumes).await.unwrap_or_default();
        let volume = list.volumes.into_iter().find(|volume| volume.id == id);
        let message = match volume {
            Some(volume) => format!("Adopted {found} as volume {}", volume.name),
            None => format!("Adopted {found} as volume v{id}. If it had been deleted, it is in the trash"),
        };
        Ok(Output::message("cluster.adopt/1", message))
    }
}

/// Permanently erase a volume that was found on the drives after metadata recovery.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("recovery discard b12"))]
pub struct Discard {
    /// ID of the found volume, as listed by `drive list --orphans`.
    #[arg(value_name = "ID")]
    found: String,
}

impl Discard {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let found = self.found;
        let branch = parse_branch(&found)?;
        let change =
            context.destructive_change(&format!("permanently erase found volume {found}"), &found)?;
        let request = v1::DiscardFoundRequest { branch, request_id: request_id() };
        change.send(request, Rpc::discard_found).await?;
        Ok(change.done("cluster.discard/1", format!("Discarded {found}; its copies are being erased")))
    }
}

/// Parses `b12` or `12`.
fn parse_branch(text: &str) -> Result<u64> {
    text.strip_prefix('b').unwrap_or(text).parse().map_err(|_| {
        let fix = "use an ID such as b12 from blockctl drive list --orphans";
        Failure::usage(format!("\"{text}\" is not the ID of a found volume"), fix)
    })
}

pub async fn list(context: &Context) -> Result<Output> {
    let orphans = context.control()?.call(v1::ListOrphansRequest {}, Rpc::list_orphans).await?;
    Ok(format_orphans(&orphans.drives, &orphans.found))
}

fn format_orphans(drives: &[v1::Orphans], found: &[v1::FoundVolume]) -> Output {
    let rows = drives.iter().map(|drive| {
        let state = format!("{}{}", drive.state(), lasting(drive.down_since_ms));
        let to_erase = drive.to_erase.to_string();
        let unknown = drive.unknown.to_string();
        let kept = match drive.kept {
            0 => "0".to_owned(),
            copies => format!("{copies} ({})", format_size(drive.kept_bytes)),
        };
        [drive_id(drive.drive), drive.node_name.clone(), state, to_erase, kept, unknown]
    });
    let mut text = match drives {
        [] => "No orphaned copies".to_owned(),
        _ => table(&["DRIVE", "HOST", "STATE", "TO ERASE", "KEPT", "UNKNOWN"], rows),
    };
    if !found.is_empty() {
        let adoptable =
            |reason: &str| if reason.is_empty() { "yes".to_owned() } else { format!("no: {reason}") };
        let volumes = columns!(for volume in found => {
            "FOUND" => format!("b{}", volume.branch),
            "NAME" => volume.name,
            "SIZE" => format_size(volume.size),
            "COPIES" => volume.replicas,
            "ADOPTABLE" => adoptable(&volume.blocked_reason),
        });
        text += &format!("\n\n{volumes}");
    }
    let json = json::of(&v1::OrphanList { drives: drives.to_vec(), found: found.to_vec() });
    Output::new("cluster.orphans/1", json, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orphans_are_listed_with_the_state_of_their_drive() {
        assert_eq!(format_orphans(&[], &[]).text, "No orphaned copies");
        let drive = v1::Orphans {
            drive: 0xd1,
            state: v1::DriveState::Down.into(),
            down_since_ms: Some(951_782_400_000),
            to_erase: 7,
            kept: 2,
            kept_bytes: 3 << 20,
            ..Default::default()
        };
        let Output { text, json, .. } = format_orphans(&[drive], &[]);
        assert!(text.contains("00000000000000d1") && text.contains("down (for "), "{text}");
        assert_eq!(json["drives"][0]["to_erase"], 7);
        assert!(text.contains("2 (3 MiB)"), "{text}");
    }

    #[test]
    fn found_volumes_show_whether_they_can_be_adopted() {
        let found = |reason: &str| v1::FoundVolume {
            branch: 12,
            blocked_reason: reason.into(),
            ..Default::default()
        };
        let Output { text, json, .. } = format_orphans(&[], &[found(""), found("drive x is missing")]);
        assert!(text.contains("b12") && text.contains("no: drive x is missing"), "{text}");
        assert_eq!(json["found"][0]["found"], "b12");
        assert_eq!(parse_branch("b12").unwrap(), 12);
        assert!(parse_branch("web").is_err());
    }
}
