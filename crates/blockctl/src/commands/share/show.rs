//! The texts that describe shares.

use crate::prelude::*;
use declarative::shares::host_words;
use proto::text::abbreviate;
use v1::ShareState;

/// Describes the state of a share in one line, such as `serving on n1`.
pub fn summary(share: &v1::Share) -> String {
    let server = text_if(!share.server.is_empty(), format!(" on {}", share.server));
    format!("{}{server}{}", share.state(), text_if(!share.problem.is_empty(), format!(": {}", share.problem)))
}

pub fn format_list(listed: &v1::Shares) -> Output {
    let v1::Shares { shares, servers } = listed;
    let rows = columns!(for share in shares => {
        "NAME" => share.name,
        "SIZE" => format_size(share.size),
        "FREE" => share.available.map(format_size).unwrap_or_default(),
        "FREE INODES" => share.available_inodes.map(|count| count.to_string()).unwrap_or_default(),
        "STATE" => share.state(),
        "SERVER" => share.server,
        "HOSTS" => abbreviate(&host_words(share)),
        "ADDRESS" => share.floating.as_ref().map_or("", |floating| floating.address.as_str()),
        "CLIENTS" => share.clients.len(),
    });
    let mut lines = vec![rows, String::new()];
    let troubled = shares.iter().filter(|share| !share.problem.is_empty());
    lines.extend(troubled.map(|share| format!("Share {}: {}", share.name, share.problem)));
    let (able, unable): (Vec<_>, Vec<_>) = servers.iter().partition(|host| host.problem.is_empty());
    lines.push(if servers.is_empty() {
        "No host can serve shares. Install the package blockd-share on the storage hosts".to_owned()
    } else if able.is_empty() {
        "No host can serve shares".to_owned()
    } else {
        format!("Hosts that can serve shares: {}", list(&Vec::from_iter(able.iter().map(|host| &host.name))))
    });
    lines.extend(
        unable.iter().map(|host| format!("Host {} cannot serve shares: {}", host.name, host.problem)),
    );
    Output::new("share.list/1", json::of(listed), lines.join("\n"))
}

pub fn to_text(share: &v1::Share) -> String {
    let free = share.available.map(|bytes| format!(", {} free", format_size(bytes))).unwrap_or_default();
    let floating = share
        .floating
        .as_ref()
        .map(|floating| format!("{}, for {}", floating.address, list(&floating.networks)));
    let properties = details(&[
        ("Share", share.name.clone()),
        ("State", share.state().to_string()),
        ("Problem", share.problem.clone()),
        ("Server", share.server.clone()),
        ("Size", format!("{}{free}", exact_size(share.size))),
        ("Free inodes", share.available_inodes.map(|count| count.to_string()).unwrap_or_default()),
        ("Hosts", list(&host_words(share))),
        ("Address", floating.unwrap_or_default()),
        (
            "Root for",
            share.floating.as_ref().map(|floating| list(&floating.root_networks)).unwrap_or_default(),
        ),
        ("Kubernetes", abbreviate(&share.attached)),
        ("Clients", list(&share.clients)),
    ]);
    let refusal = |client: &v1::RefusedClient| format!("Refused {}: {}\n", client.address, client.reason);
    format!("{properties}\n\n{}{}", String::from_iter(share.refused.iter().map(refusal)), next_steps(share))
}

/// Says how to mount the share, or what must happen first.
pub fn next_steps(share: &v1::Share) -> String {
    let name = &share.name;
    if share.stopped || share.state() == ShareState::Failed {
        return format!("It is not served until you run: blockctl share start {name}");
    }
    let mut lines = Vec::new();
    let hosts = host_words(share);
    if !hosts.is_empty() {
        let place = if hosts == ["all"] { "any storage host".to_owned() } else { abbreviate(&hosts) };
        lines.push(format!("To mount it on {place}, run there: mount -t blockd {name} DIRECTORY"));
    }
    if let Some(v1::FloatingAddress { address, networks, .. }) = &share.floating {
        let place = abbreviate(networks);
        lines.push(format!(
            "To mount it in {place}, run there: mount -t nfs4 -o vers=4.1,hard {address}:/ DIRECTORY"
        ));
    }
    if lines.is_empty() {
        lines.push(match share.attached.is_empty() {
            true => "No client may mount it yet.".to_owned(),
            false => "Only Kubernetes may mount it.".to_owned(),
        });
        lines.push(format!("To admit the storage hosts, run: blockctl share set {name} --hosts all"));
        lines.push(format!(
            "To admit other clients, run: blockctl share set {name} --address IP --allow NETWORK"
        ));
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_step_depends_on_who_may_mount_the_share() {
        let mut share = v1::Share { name: "media".into(), ..Default::default() };
        assert!(next_steps(&share).starts_with("No client may mount it yet"));
        share.hosts = Some(v1::ShareHosts { all: false, names: vec!["n1".into()] });
        assert_eq!(next_steps(&share), "To mount it on n1, run there: mount -t blockd media DIRECTORY");
        share.floating = Some(v1::FloatingAddress {
            address: "10.0.0.50".into(),
            networks: vec!["10.0.0.0/24".into()],
            ..Default::default()
        });
        assert!(next_steps(&share).ends_with("vers=4.1,hard 10.0.0.50:/ DIRECTORY"));
        share.stopped = true;
        assert!(next_steps(&share).ends_with("blockctl share start media"));
    }

    #[test]
    fn the_list_separates_the_hosts_that_can_serve_from_those_that_cannot() {
        let servers = [("n1", ""), ("n2", "ganesha is missing")];
        let servers =
            servers.map(|(name, problem)| v1::ShareHost { name: name.into(), problem: problem.into() });
        let text = format_list(&v1::Shares { shares: Vec::new(), servers: servers.into() }).text;
        assert!(
            text.ends_with("serve shares: n1\nHost n2 cannot serve shares: ganesha is missing"),
            "{text}"
        );
        assert!(format_list(&v1::Shares::default()).text.contains("package blockd-share"));
    }
}
