//! Shares on a leader with simulated nodes, whose share daemons serve whatever they are ordered to.

mod access;
mod moves;
mod resources;
mod trust;

use crate::testing::fleet::{Fleet, Purpose};
use proto::control::{MetaRequest, SessionKind, VolumeRef};
use proto::{NodeId, ProcessNumber, RequestId, Span};
use schema::v1::{self, ShareState};
use schema::{refusal::AdminRefusal, rpc};
use std::collections::BTreeMap;

struct Site {
    fleet: Fleet,
    /// The next report of each running daemon.
    daemons: BTreeMap<u32, v1::ReportSharesRequest>,
    /// The latest orders of each daemon.
    orders: BTreeMap<u32, Vec<v1::ShareOrder>>,
    /// The rest of what each daemon reports about its shares.
    outcomes: BTreeMap<u32, v1::ShareReport>,
}

fn all_hosts() -> Option<v1::ShareHosts> {
    Some(v1::ShareHosts { all: true, names: Vec::new() })
}

impl Site {
    fn new() -> Site {
        let mut site = Site::at_first_level();
        site.fleet.raise_level();
        site
    }

    fn at_first_level() -> Site {
        let daemon =
            |node| v1::ReportSharesRequest { node, address: format!("h{node}:1"), ..Default::default() };
        let daemons = (1..=3).map(|node| (node, daemon(node))).collect();
        let mut site =
            Site { fleet: Fleet::new(3), daemons, orders: BTreeMap::new(), outcomes: BTreeMap::new() };
        site.run(4);
        site
    }

    /// Returns a site that serves the share `s` to all hosts, and the node that does so.
    fn serving() -> (Site, u32) {
        let mut site = Site::new();
        site.create("s");
        let node = site.server("s").expect("the share is served");
        (site, node)
    }

    fn share_volume(&mut self, name: &str) -> Result<(), AdminRefusal> {
        let request = v1::CreateShareRequest { name: name.into(), hosts: all_hosts(), ..Default::default() };
        self.fleet.admin_delayed(crate::Request::new(rpc::CreateShare, request)).map(drop)
    }

    fn create(&mut self, name: &str) {
        self.fleet.ready(name, 16);
        self.run(1);
        self.share_volume(name).expect("the volume is new");
        self.run(4);
        assert_eq!(self.show(name).state(), ShareState::Serving);
    }

    /// Lets `secs` seconds pass, in each of which every daemon reports once.
    fn run(&mut self, secs: u64) {
        let caller = self.fleet.caller.take();
        for _ in 0..secs {
            for (node, report) in &mut self.daemons {
                let orders =
                    self.fleet.call(rpc::ReportShares, report.clone()).expect("root may report").orders;
                let working = v1::ShareReport { serving: true, ..Default::default() };
                let outcome = self.outcomes.get(node).unwrap_or(&working);
                let serve = |order: &v1::ShareOrder| v1::ShareReport {
                    id: order.id,
                    round: order.round,
                    ..outcome.clone()
                };
                report.shares = orders.iter().map(serve).collect();
                self.orders.insert(*node, orders);
            }
            self.fleet.run(Span::secs(1));
        }
        self.fleet.caller = caller;
    }

    fn show(&mut self, name: &str) -> v1::Share {
        self.fleet.call(rpc::ShowShare, v1::ShowShareRequest { name: name.into() }).expect("it is a share")
    }

    fn server(&mut self, name: &str) -> Option<u32> {
        let volume = proto::VolumeId(self.show(name).id);
        super::server(&self.fleet.state, volume).map(|server| server.node.0)
    }

    /// Claims and opens the volume of the share `s`, as the mapper on its server does.
    fn open_as_server(&mut self, node: u32) {
        let host = self.orders[&node][0].published_to.clone();
        let claim =
            v1::ClaimVolumeRequest { name: "s".into(), host, mapping: 1, ticket: 1, ..Default::default() };
        self.fleet.call(rpc::ClaimVolume, claim).expect("the volume is published to the server");
        let attach = MetaRequest::Attach {
            keys: None,
            shard: None,
            request: RequestId(u128::MAX),
            volume: VolumeRef::Name("s:1".into()),
            node: NodeId(node),
            process: ProcessNumber(self.fleet.node_mut(node).process),
            kind: SessionKind::Guest,
            force: false,
            resume_epoch: None,
        };
        self.fleet.send(NodeId(node), Purpose::Attach, attach);
        self.run(1);
        assert!(self.fleet.show("s").session.is_some());
    }

    fn set_stopped(&mut self, stopped: bool, force: bool) -> Result<(), AdminRefusal> {
        let request =
            v1::SetShareRequest { name: "s".into(), stopped: Some(stopped), force, ..Default::default() };
        let id = u128::MAX - u128::from(self.fleet.now.0);
        let token = self.fleet.begin(id, crate::Request::new(rpc::SetShare, request));
        self.fleet.response(token, 5).map(drop)
    }

    fn moves(&self) -> usize {
        self.fleet.event_messages("ShareMoved").iter().filter(|text| text.starts_with("Moved")).count()
    }
}
