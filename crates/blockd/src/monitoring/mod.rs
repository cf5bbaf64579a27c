//! The node's metrics page, its reports to the metad leader, and the examinations that `blockctl doctor` orders.
//!
//! The shard only counts. Everything here works on copies of its counters. The calls to metad run on the control
//! thread. Work that takes CPU time, and everything that an anonymous client can cause, runs on a thread of its own so
//! that it cannot delay heartbeats.

mod datagrams;
mod drive_probe;
mod examination;
mod https;
pub mod metrics;
mod report;
mod trends;
mod window;

use crate::control::member::Member;
use crate::control::nbd_port::NbdPort;
use crate::orders::Orders;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use tokio::runtime::Handle;

/// The usual port of `metrics_address`.
pub const METRICS_PORT: u16 = 7444;

/// The resources and settings that monitoring takes over at startup.
pub struct Setup {
    /// The bound `metrics_address` and the `host:port` at which clients reach it, unless it is off.
    pub metrics_port: Option<(TcpListener, String)>,
    /// The address to which the data port is bound.
    pub data_address: SocketAddr,
    /// The port whose address the reports carry, and whose setting their responses carry.
    pub nbd_port: Arc<NbdPort>,
    /// The file in which `blockd smart` stores its results.
    pub drive_health_file: PathBuf,
    /// Carries out the leader's orders that are not examinations.
    pub orders: Arc<Orders>,
}

/// Starts the tasks and the thread, which run until the process exits. Call it on the control thread.
///
/// # Errors
/// Fails if the thread cannot be started or the port cannot be registered.
pub fn start(member: &Arc<Member>, setup: Setup) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let control = Handle::current();
    let worker = runtime.handle().clone();
    let (listener, metrics_address) = setup.metrics_port.unzip();
    let listener = {
        let _context = worker.enter();
        listener.map(event_loop::net::accept::bounded).transpose()
    };
    let run = move || runtime.block_on(std::future::pending::<()>());
    std::thread::Builder::new().name("monitoring".into()).spawn(run)?;
    if let Some(listener) = listener? {
        worker.spawn(https::serve(listener, member.clone(), control));
    }
    let windows = Arc::<Mutex<window::Windows>>::default();
    let examiner =
        examination::Examiner::new(member.clone(), windows.clone(), setup.data_address, setup.orders);
    tokio::spawn(Arc::new(examiner).follow_orders(worker));
    tokio::spawn(report::run(member.clone(), windows, metrics_address.unwrap_or_default(), setup.nbd_port));
    tokio::spawn(report::follow_drive_health(member.clone(), setup.drive_health_file));
    Ok(())
}
