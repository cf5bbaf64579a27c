//! The handlers of the calls in `shares.proto`.

use super::choice::Chooser;
use super::commands::live_share;
use super::status::{chooser, describe, floating_view, why_no_candidate};
use super::{Leader, live_shares, needs_server, server, share};
use crate::core::calls::call::{Call, Reply, Result, invalid, non_empty};
use crate::core::calls::finish;
use crate::core::calls::lookup::{find_node, find_volume};
use crate::core::sessions::in_use::Part;
use crate::features::access;
use crate::features::publications::detach_command;
use crate::registry::{Context, Registry, View};
use crate::state::MetaState;
use crate::stored::{
    Share, ShareAddress, ShareAttach, ShareAttachment, ShareCreate, ShareNodes, ShareServer, ShareSet,
};
use errors::{ErrorCode, Failure};
use proto::text::abbreviate;
use proto::{NodeId, Span, VolumeId};
use schema::refusal::AdminRefusal;
use schema::roles::Callers;
use schema::roles::privileges::{FORCE, Privilege};
use schema::{rpc, v1};
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

/// Giving a share an address. The storage hosts then use that address in their network.
const SET_ADDRESS: Privilege =
    Privilege { callers: Callers::CLUSTER_ADMINS, action: "change the floating address of a share" };
/// Sharing a volume whatever its contents. A crafted file system could attack the kernel of the host that mounts it.
const SHARE_EXISTING: Privilege =
    Privilege { callers: Callers::CLUSTER_ADMINS, action: "share a volume that has been used" };

const NETWORKS_MAX: usize = 64;
/// The pause before a call that needs the daemons' reports asks a new leader again.
const LISTEN_POLL: Span = Span::millis(250);
/// The time within which a running daemon reports.
const REPORT_WAIT: Span = Span::millis(1500);

pub(super) fn register(registry: &mut Registry<Leader>) {
    registry.read(rpc::ListShares, list);
    registry.read(rpc::ShowShare, show);
    registry.change(rpc::CreateShare, create, finish::done).sees_dry_run();
    registry.change(rpc::SetShare, set, finish::done).sees_dry_run();
    registry.change(rpc::AttachShare, attach, finish::done);
    registry.change(rpc::DetachShare, detach, finish::done);
    registry.read(rpc::LocateShares, locate);
    registry.act(rpc::ReportShares, report);
}

fn list(view: &View, call: &Call, _: v1::ListSharesRequest) -> Result<v1::Shares> {
    let state = view.state;
    let mut shares = Vec::from_iter(live_shares(state).filter_map(|(volume, _)| describe(view, volume)));
    shares.retain(|share| call.sees(state, &share.name));
    shares.sort_by(|a, b| a.name.cmp(&b.name));
    let host = |(node, report): (NodeId, &v1::ReportSharesRequest)| v1::ShareHost {
        name: state.node_name(node),
        problem: report.problem.clone(),
    };
    let mut servers = Vec::from_iter(chooser(view).running(view.core.now).map(host));
    servers.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(v1::Shares { shares, servers })
}

fn show(view: &View, _: &Call, request: v1::ShowShareRequest) -> Result<v1::Share> {
    let volume = find_volume(view.state, &request.name)?;
    live_share(view.state, volume)?;
    Ok(describe(view, volume).expect("the volume is a share"))
}

fn parse_hosts(state: &MetaState, hosts: &v1::ShareHosts) -> Result<ShareNodes> {
    if hosts.all && !hosts.names.is_empty() {
        return Err(invalid("a share is given either to all hosts or to some"));
    }
    let ids: BTreeSet<NodeId> =
        hosts.names.iter().map(|name| find_node(state, name)).collect::<Result<_>>()?;
    Ok(ShareNodes { all: hosts.all, ids: ids.into_iter().collect() })
}

/// Returns the address and the prefix length of a network or a single address.
fn split_network(text: &str) -> Option<(Ipv4Addr, u32)> {
    let (address, length) = text.split_once('/').unwrap_or((text, "32"));
    Some((address.parse().ok()?, length.parse().ok().filter(|length| *length <= 32)?))
}

/// Returns `ADDRESS/LENGTH` for a network or a single address. A network with host bits is probably a mistake.
fn parse_network(text: &str) -> Option<String> {
    let (address, length) = split_network(text)?;
    (address.to_bits().trailing_zeros() >= 32 - length).then(|| format!("{address}/{length}"))
}

/// Returns whether the network `inner` lies within `outer`.
fn contains(outer: &str, inner: &str) -> bool {
    let (Some((outer, length)), Some((inner, inner_length))) = (split_network(outer), split_network(inner))
    else {
        return false;
    };
    inner_length >= length && (outer.to_bits() ^ inner.to_bits()).leading_zeros() >= length
}

/// Checks a floating address. An empty one, which stands for none, stays empty.
fn parse_floating(state: &MetaState, floating: &v1::FloatingAddress) -> Result<ShareAddress> {
    let v1::FloatingAddress { address, networks, root_networks } = floating;
    if *floating == v1::FloatingAddress::default() {
        return Ok(ShareAddress::default());
    }
    let refuse = |cause: String| {
        let message = format!("Cannot use {address:.40?} as a floating address");
        let failure = Failure::new(ErrorCode::INVALID_FLOATING_ADDRESS, message).cause(cause);
        AdminRefusal::from(
            failure.fix("give an unused address such as 10.0.0.50, and a network such as 10.0.0.0/24"),
        )
    };
    let is_usable =
        |ip: &Ipv4Addr| !(ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() || ip.is_broadcast());
    let ip = address.parse().ok().filter(is_usable);
    let ip = ip.ok_or_else(|| refuse("it is not the IPv4 address of a machine".into()))?;
    let has_it = |own: &str| own.rsplit_once(':').is_some_and(|(host, _)| host == address);
    if let Some(node) = state.nodes().values().find(|node| has_it(&node.address)) {
        return Err(refuse(format!("host {} has it", node.name)));
    }
    if !(1..=NETWORKS_MAX).contains(&networks.len()) {
        return Err(refuse(format!("it needs 1 to {NETWORKS_MAX} networks that may connect")));
    }
    let parse = |text: &String| {
        parse_network(text).ok_or_else(|| refuse(format!("{text:.40} is not an IPv4 network")))
    };
    let networks: BTreeSet<String> = networks.iter().map(parse).collect::<Result<_>>()?;

    if root_networks.len() > NETWORKS_MAX {
        return Err(refuse(format!("at most {NETWORKS_MAX} networks may use root")));
    }
    let root_networks: BTreeSet<String> = root_networks.iter().map(parse).collect::<Result<_>>()?;
    let is_allowed = |inner: &&String| networks.iter().any(|outer| contains(outer, inner));
    if let Some(outside) = root_networks.iter().find(|network| !is_allowed(network)) {
        return Err(refuse(format!(
            "{outside} may use root, but is in none of the networks that may connect"
        )));
    }
    Ok(ShareAddress {
        address: ip.to_string(),
        networks: networks.into_iter().collect(),
        root_networks: root_networks.into_iter().collect(),
    })
}

fn create(
    leader: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::CreateShareRequest,
) -> Result<Reply<v1::Done>> {
    let state = cx.state;
    let now = cx.core.now;
    let floating = request.floating.filter(|floating| *floating != v1::FloatingAddress::default());
    if floating.is_some() {
        call.require(SET_ADDRESS)?;
    }
    if request.existing {
        call.require(SHARE_EXISTING)?;
    }
    let volume = find_volume(state, &request.name)?;
    let nodes = parse_hosts(state, &request.hosts.unwrap_or_default())?;
    let floating = floating.map(|floating| parse_floating(state, &floating)).transpose()?;
    // A new leader may not know the daemons yet.
    if leader.chooser.candidates(state, now).next().is_none() && now.since(call.since) < REPORT_WAIT {
        return Ok(Reply::Wait(now + LISTEN_POLL));
    }
    if let Some(until) = cx.core.wait_for_guests(state, call, &[volume], Part::Contents) {
        return Ok(Reply::Wait(until));
    }
    Ok(Reply::propose(ShareCreate { volume, nodes, floating, existing: request.existing }))
}

/// Refuses a new share if no host could format it.
pub(super) fn check_servers(view: &View, volume: VolumeId) -> Result<()> {
    if share(view.state, volume).is_some()
        || chooser(view).candidates(view.state, view.core.now).next().is_some()
    {
        return Ok(());
    }
    let failure =
        Failure::new(ErrorCode::NO_SHARE_SERVER, "No host can serve shares").cause(why_no_candidate(view));
    Err(failure
        .fix("install the package blockd-share on the storage hosts; see docs/guides/shares.md")
        .into())
}

fn set(
    leader: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::SetShareRequest,
) -> Result<Reply<v1::Done>> {
    let state = cx.state;
    let now = cx.core.now;
    if request.floating.is_some() {
        call.require(SET_ADDRESS)?;
    }
    if request.trust {
        call.require(SHARE_EXISTING)?;
    }
    if request.force {
        call.require(FORCE)?;
    }
    let volume = find_volume(state, &request.name)?;
    let (name, row) = live_share(state, volume)?;
    let nodes = request.hosts.map(|hosts| parse_hosts(state, &hosts)).transpose()?;
    let floating = request.floating.map(|floating| parse_floating(state, &floating)).transpose()?;

    // A share without clients loses its server too, and is then no longer in use.
    let has_nodes = |nodes: &ShareNodes| nodes.all || !nodes.ids.is_empty();
    let keeps_clients = has_nodes(nodes.as_ref().unwrap_or(&row.nodes))
        || floating.as_ref().or(row.floating.as_ref()).is_some_and(|floating| !floating.address.is_empty())
        || !row.attachments.is_empty();
    let ends_serving = request.stopped == Some(true) || (row.has_audience() && !keeps_clients);
    if ends_serving && !request.force && needs_server(state, volume) {
        if !Chooser::has_listened(cx.core.since, now) {
            return Ok(Reply::Wait(now + LISTEN_POLL));
        }
        let report = leader.chooser.report(state, now, volume);
        // A client that has just unmounted is still in the server's latest report.
        if report.is_some_and(|report| !report.clients.is_empty()) && !Chooser::has_listened(call.since, now)
        {
            return Ok(Reply::Wait(now + LISTEN_POLL));
        }
        check_no_clients(&name, row, report)?;
    }
    let trust = request.trust.then_some(true);
    Ok(Reply::propose(ShareSet { volume, nodes, floating, stopped: request.stopped, trust }))
}

/// Refuses a share that may be mounted. Only a working server knows its clients.
fn check_no_clients(name: &str, row: &Share, report: Option<&v1::ShareReport>) -> Result<()> {
    let mut clients = BTreeSet::from_iter(row.attachments.iter().map(|attachment| attachment.host.clone()));
    clients.extend(report.into_iter().flat_map(|report| report.clients.iter().cloned()));
    let cause = if !clients.is_empty() {
        format!("it is mounted on {}", abbreviate(&Vec::from_iter(clients)))
    } else if row.is_formatted && !report.is_some_and(|report| report.serving) {
        "it is not served right now, so clients may be waiting for it".to_owned()
    } else {
        return Ok(());
    };
    let failure = Failure::new(ErrorCode::SHARE_IN_USE, format!("Share {name} is in use")).cause(cause);
    Err(failure.fix(format!("unmount it first, or run `blockctl share stop {name} --disconnect`")).into())
}

fn attach(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::AttachShareRequest,
) -> Result<Reply<v1::Done>> {
    let volume = find_volume(cx.state, &request.name)?;
    live_share(cx.state, volume)?;
    let user = call.caller.as_ref().and_then(|caller| caller.identity.user());
    let Some(user) = user.filter(|user| access::writer_key(cx.state, user, volume).is_some()) else {
        let name = &request.name;
        let failure = Failure::new(ErrorCode::FORBIDDEN, format!("Cannot attach share {name}"));
        let failure =
            failure.cause("the host connects with the caller's certificate, which needs a grant for writing");
        return Err(failure.fix(format!("blockctl volume grant {name} USER")).into());
    };
    let attachment =
        ShareAttachment { host: request.host, user: user.into(), is_read_only: request.read_only };
    Ok(Reply::propose(ShareAttach { volume, attachment }))
}

fn detach(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::DetachShareRequest,
) -> Result<Reply<v1::Done>> {
    let volume = find_volume(cx.state, &request.name)?;
    Ok(Reply::propose(detach_command(call, volume, non_empty(request.host))))
}

fn locate(view: &View, call: &Call, request: v1::LocateSharesRequest) -> Result<v1::ShareLocations> {
    let state = view.state;
    let location = |id: u64| {
        let volume = VolumeId(id);
        let server = server(state, volume).filter(|_| call.sees(state, &state.volumes()[&volume].name))?;
        // A daemon that has restarted may listen elsewhere. A new leader may not have its report yet.
        let daemon = chooser(view).daemon(view.core.now, server.node);
        let address = daemon.map_or(&server.address, |daemon| &daemon.address).clone();
        Some(v1::ShareLocation { id, round: share(state, volume)?.round.0, address })
    };
    let is_detached = |id: &u64| {
        let volume = VolumeId(*id);
        // An unknown share may still return with a recovery of the metadata, so its clients keep waiting.
        let Some((row, named)) = share(state, volume).zip(state.any_volume(volume)) else { return false };
        let is_attached = row.attachments.iter().any(|attachment| attachment.host == request.host);
        !request.host.is_empty() && !is_attached && call.sees(state, &named.name)
    };
    let ids = BTreeSet::from_iter(request.ids.iter().copied());
    Ok(v1::ShareLocations {
        shares: ids.iter().copied().filter_map(location).collect(),
        detached: ids.into_iter().filter(is_detached).collect(),
    })
}

fn report(
    leader: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::ReportSharesRequest,
) -> Result<Reply<v1::ShareOrders>> {
    let state = cx.state;
    let node = NodeId(request.node);
    let mut orders = Vec::new();
    // The daemon of a removed node must learn that it serves nothing.
    if state.nodes().contains_key(&node) {
        if !call.is_dry_run {
            leader.chooser.record(cx.core.now, request);
        }
        for (volume, row) in live_shares(state) {
            if let Some(server) = server(state, volume).filter(|server| server.node == node)
                && needs_server(state, volume)
                && !leader.chooser.is_recalled(volume, row.round)
            {
                orders.push(order(state, volume, row, server));
            }
        }
    }
    Ok(Reply::Now(v1::ShareOrders { orders }))
}

fn order(state: &MetaState, volume: VolumeId, row: &Share, server: &ShareServer) -> v1::ShareOrder {
    let nodes = state.nodes().iter().filter(|(id, _)| row.nodes.all || row.nodes.ids.contains(id));
    let peer = |key: u128, host: &str, read_only| v1::SharePeer {
        key: key.to_be_bytes().into(),
        host: host.into(),
        read_only,
    };
    let nodes = nodes.map(|(_, node)| peer(node.identity.0, &node.name, false));
    let attached = row.attachments.iter().filter_map(|attachment| {
        let key = access::writer_key(state, &attachment.user, volume)?;
        Some(peer(key, &attachment.host, attachment.is_read_only))
    });

    // A rollback starts a new branch. Clients that have seen the old files must not continue as if nothing had happened.
    let live = &state.volumes()[&volume];
    let cluster = state.header().cluster.as_ref().map_or(0, |cluster| cluster.id.0);
    let identity = schema::audit::hash(&[&cluster.to_string(), &live.branch.0.to_string()]);
    v1::ShareOrder {
        id: volume.0,
        name: live.name.clone(),
        round: row.round.0,
        published_to: server.published_to.clone(),
        is_new: !row.is_formatted,
        identity: identity[..16].into(),
        peers: nodes.chain(attached).collect(),
        floating: row.floating.as_ref().map(floating_view),
    }
}
