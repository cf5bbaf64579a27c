//! Test fixtures: a fake node for the shard to drive, and a blocking NBD client.
#![allow(dead_code, clippy::unwrap_used, reason = "shared by several tests, each of which uses a part")]

use blockd::tools::format::{FormatOptions, Tool};
use event_loop::machine::StateMachine;
use nbd::client::{Client, Command, Event as ClientEvent, Goal, Options, Outcome};
use nbd::memory::{MemoryDisk, Reply};
use nbd::{Mode, Op};
use node::{
    DriveState, DriveView, Effect, Event, ExportError, ExportInfo, JournalUsage, LinkId, PendingAttachment,
    ResumePoint,
};
use proto::control::WatchUpdate;
use proto::{BranchId, ClusterId, DriveId, ExportId, Geometry, NodeId, Ticket, Time};
use replication::{GuestError, GuestOp, GuestReply, ReadPiece};
use std::collections::VecDeque;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

/// Size of the fake node's volume in bytes.
pub const SIZE: u64 = 64 << 20;
/// Id of the test cluster.
pub const CLUSTER: u128 = 0xabc;

/// Returns the options for formatting a 256 MiB file for node 5 of the test cluster.
pub fn format_options() -> FormatOptions {
    let cluster = ClusterId(CLUSTER);
    let node = NodeId(5);
    let size = Some(256 << 20);
    FormatOptions { tool: Tool::Blockctl, cluster, node, size, preallocate: false, force: false, slices: 1 }
}

/// A fake node with one in-memory volume. It echoes data on incoming links, and completes requests in reverse
/// order at the end of each iteration.
pub struct FakeNode {
    pub disk: MemoryDisk,
    pub effects: VecDeque<Effect>,
    pub held: Vec<(ExportId, Ticket, GuestOp)>,
    /// The open exports.
    pub open: Vec<ExportId>,
    /// The exports that a fence has broken.
    pub broken: Vec<ExportId>,
    /// The export opened under the name "stuck", whose requests never complete.
    pub stuck: Option<ExportId>,
    /// Receives the number of bytes that came back on each receive of an outgoing link.
    pub echoed: mpsc::Sender<usize>,
    /// Receives a short name for each notable event.
    pub event_tx: mpsc::Sender<&'static str>,
    pub drives: Vec<DriveView>,
    /// The states in which the next drives end up when they are mounted. Any further drives serve.
    pub mount_results: VecDeque<DriveState>,
    pub attaching: Vec<PendingAttachment>,
}

fn op(op: GuestOp) -> Op {
    match op {
        GuestOp::Read { offset, len } => Op::Read { offset, len },
        GuestOp::Write { offset, len, data, fua } => Op::Write { offset, len, data: data.payload, fua },
        GuestOp::Flush => Op::Flush,
        GuestOp::Discard { offset, len, fua } => Op::Discard { offset, len, fua },
        GuestOp::WriteZeroes { offset, len, fua, no_hole } => Op::WriteZeroes { offset, len, fua, no_hole },
        GuestOp::Map { offset, len } => Op::Map { offset, len },
        GuestOp::Changes { offset, len, since } => Op::Changes { offset, len, since },
        GuestOp::MarkLost { .. } => panic!("a memory disk cannot mark blocks as lost"),
        GuestOp::Verify { .. } => panic!("NBD has no verify command"),
    }
}

fn reply(reply: Reply) -> Result<GuestReply, GuestError> {
    Ok(match reply {
        Reply::Done => GuestReply::Done,
        Reply::Read(pieces) => GuestReply::Read(
            pieces
                .into_iter()
                .map(|p| match p {
                    nbd::ReadPiece::Zero { bytes } => ReadPiece::Zero { bytes },
                    nbd::ReadPiece::Data { payload, skip, len } => ReadPiece::Data { payload, skip, len },
                })
                .collect(),
        ),
        Reply::Map(runs) => GuestReply::Map(runs),
    })
}

impl FakeNode {
    pub fn new(echoed: mpsc::Sender<usize>, event_tx: mpsc::Sender<&'static str>) -> FakeNode {
        FakeNode {
            disk: MemoryDisk::new(SIZE),
            effects: VecDeque::new(),
            held: Vec::new(),
            open: Vec::new(),
            stuck: None,
            broken: Vec::new(),
            echoed,
            event_tx,
            drives: Vec::new(),
            mount_results: VecDeque::new(),
            attaching: Vec::new(),
        }
    }

    fn break_export(&mut self, export: ExportId) {
        self.broken.push(export);
        self.effects.push_back(Effect::ExportBroken { export });
        self.event_tx.send("broken").unwrap();
    }

    fn open_export(&mut self, export: ExportId, volume: String) {
        if ["mem", "mem:ticket", "mem@s", "stuck"].contains(&&*volume) {
            self.event_tx.send("open").unwrap();
            self.open.push(export);
            if volume == "stuck" {
                self.stuck = Some(export);
            }
            let geometry = Geometry { size: SIZE, chunk_shift: 24 };
            let read_only = volume.contains('@');
            let point = ResumePoint::Volume { branch: BranchId(1), epoch: proto::Epoch(1) };
            let info = ExportInfo {
                volume: proto::VolumeId(1),
                name: volume,
                branch: BranchId(1),
                geometry,
                read_only,
                point,
            };
            return self.effects.push_back(Effect::ExportOpened { export, info });
        }
        let error = match volume.as_str() {
            "held" => ExportError::AttachedElsewhere { holder: "n7".into(), epoch: 41 },
            "mem@t" => ExportError::NoSuchSnapshot,
            _ => ExportError::NoSuchVolume,
        };
        self.effects.push_back(Effect::ExportRefused { export, error });
    }
}

impl StateMachine for FakeNode {
    fn drives(&self) -> Vec<DriveView> {
        self.drives.clone()
    }
    fn attaching(&self) -> Vec<PendingAttachment> {
        self.attaching.clone()
    }
    fn session_names(&self) -> std::collections::BTreeMap<BranchId, String> {
        std::collections::BTreeMap::new()
    }
    fn cache_stats(&self) -> node::CacheStats {
        node::CacheStats::default()
    }
    fn replica_sizes(&self, _: DriveId) -> Option<Vec<proto::control::ReplicaSpace>> {
        None
    }

    fn handle(&mut self, now: Time, event: Event) {
        assert!(self.effects.is_empty(), "effects are drained before the next event");
        match event {
            Event::ResumeExport { export, from: ResumePoint::Fenced, .. } => self.break_export(export),
            Event::OpenExport { export, volume } | Event::ResumeExport { export, volume, .. } => {
                self.open_export(export, volume);
            }
            Event::AddDrive(d) => {
                let state = self.mount_results.pop_front().unwrap_or(DriveState::Serving);
                let handle = d.handle;
                let drive = DriveId(u64::from(d.handle) + 100);
                self.effects.push_back(match &state {
                    DriveState::Failed(failure) => Effect::DriveFailed { handle, failure: failure.clone() },
                    _ => Effect::DriveMounted { handle, drive },
                });
                self.drives.push(DriveView {
                    handle,
                    drive,
                    state,
                    since: now,
                    mount_resolved: true,
                    journal: JournalUsage::default(),
                    corruption: node::CorruptionCounters::default(),
                    map: node::MapUsage::default(),
                    layout: None,
                });
            }
            Event::StopDrive { handle, failure } => {
                self.effects.push_back(Effect::DriveFailed { handle, failure })
            }
            Event::CloseExport { export } => {
                self.open.retain(|x| *x != export);
                self.event_tx.send("close").unwrap();
            }
            Event::Guest { export, .. } if self.stuck == Some(export) => {}
            Event::Guest { export, request } => self.held.push((export, request.ticket, request.op)),
            Event::IterationEnd => {
                while let Some((export, ticket, guest)) = self.held.pop() {
                    let result = match self.broken.contains(&export) {
                        true => Err(GuestError::Io),
                        false => reply(self.disk.apply(op(guest))),
                    };
                    self.effects.push_back(Effect::Complete { export, ticket, result });
                }
            }
            Event::Watch(WatchUpdate::Nodes(nodes)) => {
                for n in nodes {
                    let link = LinkId(u64::from(n.node.0));
                    self.effects.push_back(Effect::Dial { link, to: n.node, shard: 0, address: n.address });
                }
            }
            Event::Watch(WatchUpdate::Fenced { .. }) => {
                std::mem::take(&mut self.open).into_iter().for_each(|export| self.break_export(export));
            }
            Event::Dialled { link } => {
                for i in 0..8_u8 {
                    self.effects.push_back(Effect::Send { link, bytes: vec![i; 1 << 20].into() });
                }
            }
            Event::Accepted { .. } => self.event_tx.send("accepted").unwrap(),
            Event::LinkClosed { .. } => self.event_tx.send("link closed").unwrap(),
            Event::Shutdown => self.effects.push_back(Effect::Stopped),
            _ => {}
        }
    }
    fn received(&mut self, _: Time, link: LinkId, bytes: &[u8]) {
        if link.0 >> 63 == 1 {
            self.effects.push_back(Effect::Send { link, bytes: bytes.to_vec().into() });
        } else {
            self.echoed.send(bytes.len()).unwrap();
        }
    }
    fn poll(&mut self) -> Option<Effect> {
        self.effects.pop_front()
    }
    fn next_wake(&self) -> Time {
        Time::NEVER
    }
    fn recycle(&mut self, _: Vec<u8>) {}
    fn release_spare_buffers(&mut self) {}
}

/// A blocking NBD client.
pub struct Guest {
    pub client: Client,
    pub socket: UnixStream,
}

impl Guest {
    pub fn connect(path: &Path, export: &str, goal: Goal) -> (Guest, ClientEvent) {
        Guest::over(UnixStream::connect(path).unwrap(), export, goal)
    }
    pub fn over(socket: UnixStream, export: &str, goal: Goal) -> (Guest, ClientEvent) {
        let wish = Options {
            export: export.into(),
            goal,
            mode: Mode::Extended,
            context: Some("base:allocation".into()),
        };
        let mut guest = Guest { client: Client::new(wish), socket };
        guest.socket.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        let event = guest.next();
        (guest, event)
    }
    pub fn open(path: &Path) -> Guest {
        let (guest, event) = Guest::connect(path, "mem", Goal::Go);
        assert!(matches!(event, ClientEvent::Ready(n) if n.size == SIZE));
        guest
    }
    pub fn flush(&mut self) {
        let mut out = Vec::new();
        self.client.write_output(&mut out);
        self.socket.write_all(&out).unwrap();
    }
    pub fn next(&mut self) -> ClientEvent {
        let mut buf = vec![0; 1 << 16];
        loop {
            if let Some(e) = self.client.poll() {
                return e;
            }
            self.flush();
            let n = self.socket.read(&mut buf).unwrap();
            assert!(n > 0, "the server closed the connection");
            self.client.receive(&buf[..n]);
        }
    }
    pub fn call(&mut self, command: Command<'_>) -> Outcome {
        self.client.submit(command);
        let ClientEvent::Completed { result, .. } = self.next() else { panic!("expected a completion") };
        result.unwrap()
    }
    pub fn write(&mut self, offset: u64, data: &[u8]) {
        assert_eq!(self.call(Command::Write { offset, data, fua: false }), Outcome::Done);
    }
    pub fn read(&mut self, offset: u64, len: u32) -> Vec<u8> {
        let Outcome::Read(data) = self.call(Command::Read { offset, len, dont_fragment: false }) else {
            panic!("expected read data")
        };
        data
    }
}
