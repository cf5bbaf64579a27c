//! The options with which a command selects several volumes.

use crate::commands::definition::Kind;
use crate::prelude::*;
use client::selector::Selector;
use proto::names::project_of;

/// A volume is selected if it meets all of these conditions.
#[derive(clap::Args, Debug, Default)]
#[group(id = "selection", multiple = true)]
pub struct Selection {
    /// Select the volumes with these labels: conditions of the form KEY=VALUE, KEY!=VALUE, KEY or !KEY, with
    /// commas between them.
    #[arg(short = 'l', long, value_name = "CONDITIONS")]
    selector: Option<Selector>,
    /// Select the volumes of this project.
    #[arg(long, value_name = "NAME")]
    project: Option<String>,
    /// Select the volumes of this class.
    #[arg(long, value_name = "NAME")]
    class: Option<String>,
}

impl Selection {
    /// Returns whether any option was given.
    pub fn is_given(&self) -> bool {
        self.selector.is_some() || self.project.is_some() || self.class.is_some()
    }

    /// Returns the selected volumes by name, or all if no option was given.
    pub async fn volumes(&self, context: &Context) -> Result<Vec<v1::VolumeSummary>> {
        let mut volumes =
            context.control()?.call(v1::ListVolumesRequest {}, Rpc::list_volumes).await?.volumes;
        volumes.retain(|volume| {
            self.selector.as_ref().is_none_or(|selector| selector.matches(volume))
                && self.project.as_deref().is_none_or(|project| project_of(&volume.name) == Some(project))
                && self.class.as_ref().is_none_or(|class| volume.class == *class)
        });
        // An empty result may be due to a misspelled name.
        for (kind, name) in [(Kind::Project, &self.project), (Kind::Class, &self.class)] {
            if let Some(name) = name.as_ref().filter(|_| volumes.is_empty()) {
                kind.find(context, name).await?;
            }
        }
        volumes.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(volumes)
    }

    /// Returns the names of the selected volumes, for a command that changes them. Fails if there are none.
    pub async fn names(&self, context: &Context) -> Result<Vec<String>> {
        let volumes =
            self.volumes(context).await?.into_iter().filter(|volume| volume.retired_name.is_empty());
        let names: Vec<String> = volumes.map(|volume| volume.name).collect();
        let none = || Failure::new(ErrorCode::NOT_FOUND, "No volume matches the selection");
        if names.is_empty() {
            Err(none().fix("blockctl volume list --labels shows the labels"))
        } else {
            Ok(names)
        }
    }
}

/// Returns the disks of the guest `name`, unless a volume has that name. An unknown name is returned as it is, so that
/// the leader refuses it like any missing volume.
pub async fn volume_or_disks(control: &Control, name: &str) -> Result<Vec<String>> {
    // This is cheaper than a list, which matters to a caller that has frozen its guest.
    let request = v1::GetPropertiesRequest { name: name.into() };
    match empty_if_denied(control.call(request, Rpc::get_properties).await) {
        Ok(_) => return Ok(vec![name.into()]),
        Err(error) if error.exit == exit::NOT_FOUND => {}
        Err(error) => return Err(error),
    }
    let guests = empty_if_denied(control.call(v1::ListRequest {}, Rpc::list_guests).await)?.guests;
    disks_of(&guests, &crate::guests::choose(&guests, name)?)
}

fn disks_of(guests: &[v1::GuestSummary], name: &str) -> Result<Vec<String>> {
    let existing = || guests.iter().filter(|guest| guest.state() != v1::GuestState::Absent);
    if let Some(guest) = existing().find(|guest| guest.name == name) {
        return Ok(guest.disks.iter().map(|disk| disk.volume.clone()).collect());
    }
    let prefix = format!("{name}:");
    let namesakes =
        Vec::from_iter(existing().map(|guest| &guest.name).filter(|other| other.starts_with(&prefix)));
    if namesakes.is_empty() {
        return Ok(vec![name.into()]);
    }
    Err(Failure::usage(
        format!("several guests are named {name}"),
        format!("choose one of {}", list(&namesakes)),
    ))
}

/// Returns `volume NAME` or `3 volumes (a, b, c)`, and the word with which a user confirms their destruction.
pub fn describe(names: &[String]) -> (String, String) {
    match names {
        [name] => (format!("volume {name}"), name.clone()),
        _ => (format!("{} volumes ({})", names.len(), names.join(", ")), format!("{} volumes", names.len())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_unique_name_of_an_existing_guest_stands_for_its_disks() {
        let guest = |name: &str, state: v1::GuestState, disks: [&str; 2]| v1::GuestSummary {
            name: name.into(),
            state: state.into(),
            disks: disks.map(|volume| v1::GuestDisk { volume: volume.into(), ..Default::default() }).into(),
            ..Default::default()
        };
        let guests = [
            guest("vm-100:east", v1::GuestState::Protected, ["a", "b"]),
            guest("vm-100:west", v1::GuestState::Unprotected, ["c", "d"]),
            guest("deleted", v1::GuestState::Absent, ["a", "c"]),
        ];
        assert_eq!(disks_of(&guests, "vm-100:west").unwrap(), ["c", "d"]);
        assert_eq!(disks_of(&guests, "vm-100").unwrap_err().code, ErrorCode::USAGE);
        assert_eq!(disks_of(&guests, "deleted").unwrap(), ["deleted"]);
    }
}
