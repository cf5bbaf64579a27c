//! Carries out the leader's orders for this host. `hosts.proto` lists them.
//!
//! The node does not rely on the leader's checks. It formats only devices that it finds unused, writes only to
//! scratch volumes, and stops only on an order that is based on a recent probe of this very process.

mod devices;
mod load;
mod reconnection;
mod stop;

use crate::config::Config;
use crate::control::health;
use crate::control::member::Member;
use errors::{ErrorCode, Failure};
use event_loop::clients::SharedClients;
use grpc::v1::{HostAction, HostOrder, HostReply, HostState};
use proto::DriveId;
use std::path::PathBuf;
use std::sync::Arc;
use upgrade_client::Package;

/// The state that all orders share.
pub struct Orders {
    member: Arc<Member>,
    loads: load::Loads,
    stopper: Arc<stop::Stopper>,
    package: Package,
}

fn refusal(message: impl Into<String>) -> Failure {
    Failure::new(ErrorCode::BLOCKD_REFUSED, message).fix("read the log of that host's blockd")
}

impl Orders {
    /// Creates the state for a blockd that has read `config` from `config_path`.
    #[must_use]
    pub fn new(
        member: Arc<Member>,
        config: &Config,
        config_path: PathBuf,
        clients: SharedClients,
        owns_nbd_socket: bool,
    ) -> Arc<Orders> {
        let power_socket = config.admin_socket.with_file_name("power.sock");
        let stopper = Arc::new(stop::Stopper::new(
            member.process.0,
            power_socket,
            config_path,
            clients,
            owns_nbd_socket,
        ));
        Arc::new(Orders {
            member,
            loads: load::Loads::new(config.nbd_socket.clone()),
            stopper,
            package: Package::of_node(),
        })
    }

    /// Executes an order, and returns its result or its failure.
    pub async fn execute(self: Arc<Self>, order: HostOrder) -> HostReply {
        let result = match order.action() {
            action @ (HostAction::CheckDevice | HostAction::AddDevice) => {
                let added = devices::add(
                    &self.member,
                    order.device.unwrap_or_default(),
                    action == HostAction::CheckDevice,
                );
                added.await.map(|added| HostReply { added, ..HostReply::default() })
            }
            _ => {
                // The leader asks for the package every few seconds, which must not wake the shards.
                let status =
                    if order.action() == HostAction::Probe { self.member.shard_status().await } else { None };
                let drives = status.map(|status| health::drives(&self.member, &status));
                let serving =
                    drives.map(|drives| drives.iter().filter(|drive| drive.is_serving()).count() as u64);
                let task = tokio::task::spawn_blocking(move || self.execute_blocking(&order, serving));
                task.await.unwrap_or_else(|error| Err(refusal(error.to_string())))
            }
        };
        result.unwrap_or_else(|failure| HostReply { failure: Some(failure.into()), ..HostReply::default() })
    }

    /// `serving` is the number of serving drives, unless a shard hangs.
    fn execute_blocking(&self, order: &HostOrder, serving: Option<u64>) -> Result<HostReply, Failure> {
        let mut reply = HostReply::default();
        match order.action() {
            HostAction::Probe => {
                let serving_drives = serving.ok_or_else(|| refusal(health::SHARD_UNRESPONSIVE))?;
                let load = self.loads.progress(&order.volume);
                let package = Some(self.package.state());
                reply.state = Some(HostState { serving_drives, load, package, ..self.stopper.state() });
            }
            HostAction::ShowPackage => {
                reply.state = Some(HostState { package: Some(self.package.state()), ..HostState::default() });
            }
            HostAction::Fetch | HostAction::Install | HostAction::Restart => {
                self.package.start(order, &self.stopper.state()).map_err(refusal)?
            }
            HostAction::ListDevices => reply.devices = devices::list()?,
            HostAction::Identify => reply.hardware = devices::identify(&self.member, DriveId(order.drive)),
            HostAction::Reboot | HostAction::PowerOff | HostAction::Crash => {
                self.stopper.accept(order).map_err(refusal)?
            }
            HostAction::StartLoad => self.loads.start(&order.volume, order.ticket).map_err(refusal)?,
            HostAction::StopLoad => self.loads.stop(&order.volume),
            HostAction::ReadBack => {
                reply.lost_writes =
                    self.loads.count_lost(&order.volume, order.ticket, order.writes).map_err(refusal)?
            }
            HostAction::Unspecified | HostAction::CheckDevice | HostAction::AddDevice => {
                return Err(refusal("this blockd does not know the leader's order"));
            }
        }
        Ok(reply)
    }
}
