//! Finds a guest by its number or its name in Proxmox VE.
//!
//! The cluster knows a guest only by its own name, such as `vm-100`. A name in Proxmox VE need not be unique, and the
//! guest's user can change it. It is therefore resolved here, before a confirmation shows which guest it means.

use crate::prelude::*;

/// Returns the cluster's name for the guest that `query` means. A query that matches no guest is returned as it is,
/// because it may name a disk, or a guest that this caller cannot list.
///
/// # Errors
///
/// Fails if the query matches several guests.
pub async fn resolve(control: &Control, query: &str) -> Result<String> {
    // The request that follows reports any error of the cluster.
    let listed = control.call(v1::ListRequest::default(), Rpc::list_guests).await.unwrap_or_default();
    choose(&listed.guests, query)
}

/// Like [`resolve`], with the cluster's list of guests.
pub fn choose(guests: &[v1::GuestSummary], query: &str) -> Result<String> {
    let has_name =
        |guest: &v1::GuestSummary| guest.name == query || guest.disks.iter().any(|disk| disk.volume == query);
    let exists = |guest: &v1::GuestSummary| guest.state() != v1::GuestState::Absent;
    if query.is_empty() || guests.iter().any(|guest| has_name(guest) && exists(guest)) {
        return Ok(query.into());
    }

    // A number is never a title, so that naming one VM "100" cannot redirect the commands for another.
    let found = match query.parse() {
        Ok(vmid) => Vec::from_iter(guests.iter().filter(|guest| guest.vmid() == Some(vmid))),
        Err(_) => Vec::from_iter(guests.iter().filter(|guest| guest.title == query)),
    };
    // A deleted guest keeps its name against a title, which a guest's user can choose. It does not hide a number.
    if query.parse::<u32>().is_err() && guests.iter().any(has_name) {
        return Ok(query.into());
    }

    // Deleted guests count too. Otherwise the restore of one would go to an existing guest with the same number or title.
    match found[..] {
        [] => Ok(query.into()),
        [guest] => Ok(guest.name.clone()),
        _ => {
            let names = Vec::from_iter(found.iter().map(|guest| &guest.name));
            Err(Failure::usage(
                format!("{query} matches several guests"),
                format!("name one of {}", list(&names)),
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guest(name: &str, title: &str, state: v1::GuestState) -> v1::GuestSummary {
        let disks = vec![v1::GuestDisk { volume: format!("{name}-disk-0"), ..Default::default() }];
        v1::GuestSummary {
            name: name.into(),
            title: title.into(),
            state: state.into(),
            disks,
            ..Default::default()
        }
    }

    #[test]
    fn a_number_or_a_title_finds_its_guest_and_a_name_wins() {
        let guests = [
            guest("vm-100", "mail", v1::GuestState::Protected),
            guest("lab/vm-101", "100", v1::GuestState::Protected),
            guest("vm-102", "vm-100", v1::GuestState::Protected),
            guest("vm-103", "vm-100-disk-0", v1::GuestState::Protected),
            guest("vm-90", "old", v1::GuestState::Absent),
            guest("100", "", v1::GuestState::Absent),
            guest("vm-104", "vm-90", v1::GuestState::Protected),
        ];
        for (query, name) in [
            ("100", "vm-100"),
            ("101", "lab/vm-101"),
            ("90", "vm-90"),
            ("vm-90", "vm-90"),
            ("mail", "vm-100"),
            ("vm-100", "vm-100"),
            ("vm-100-disk-0", "vm-100-disk-0"),
            ("unknown", "unknown"),
        ] {
            assert_eq!(choose(&guests, query).unwrap(), name, "{query}");
        }
    }

    #[test]
    fn a_title_or_a_number_that_two_guests_have_is_refused_even_if_one_is_deleted() {
        let guests = [
            guest("vm-100", "mail", v1::GuestState::Absent),
            guest("lab/vm-100", "mail", v1::GuestState::Protected),
        ];
        for query in ["mail", "100"] {
            assert_eq!(choose(&guests, query).unwrap_err().fix, "name one of vm-100, lab/vm-100");
        }
    }
}
