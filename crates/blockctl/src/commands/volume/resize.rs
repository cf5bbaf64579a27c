//! `blockctl volume resize` and `flatten`. Shrinking and flattening run as jobs, while growing is immediate.

use super::map::LocalDevices;
use super::wait::wait_until_ready;
use crate::commands::job;
use crate::prelude::*;
use client::READY_TIMEOUT;

const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Grow or shrink a volume.
///
/// A volume can grow while it is attached. A mapped device grows with it, and the command waits for that on this
/// host. NBD clients only see the new size when they reconnect.
/// Shrinking needs `--shrink` and a detached volume, and runs as a job. Shrink the guest's file system first.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "volume resize web --size 40GiB",
    "volume resize web --size +1G",
    "volume resize web --size 10GiB --shrink --wait",
))]
pub struct Resize {
    /// Name of the volume.
    volume: String,
    /// New size of the volume: a multiple of 512 bytes from 4 KiB to 16 TiB. With a leading `+`, the amount
    /// to add.
    #[arg(long, value_parser = parse_new_size)]
    size: NewSize,
    /// After growing, close the volume's NBD connections so that clients reconnect and see the new size.
    ///
    /// Use this only with clients that reconnect automatically, such as QEMU with `reconnect-delay`. Any
    /// other client loses its disk.
    #[arg(long, conflicts_with = "shrink")]
    reconnect: bool,
    /// Allow shrinking. The job fails if data lies beyond the new end.
    #[arg(long)]
    shrink: bool,
    /// With `--shrink`, destroy any data beyond the new end.
    #[arg(long, requires = "shrink")]
    discard: bool,
    #[command(flatten)]
    wait: job::OptionalWait,
}

#[derive(Clone, Copy, Debug)]
struct NewSize {
    bytes: u64,
    /// `bytes` is added to the current size.
    relative: bool,
}

fn parse_new_size(text: &str) -> Result<NewSize, String> {
    let increment = text.strip_prefix('+');
    Ok(NewSize { bytes: values::size(increment.unwrap_or(text))?, relative: increment.is_some() })
}

impl Resize {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let Resize { volume, size: NewSize { bytes: size, relative }, reconnect, shrink, discard, wait } =
            self;
        let outcome = format!("volume {volume} {} {}", if relative { "by" } else { "to" }, exact_size(size));
        let devices = LocalDevices::find(context, &volume)?;
        devices.check_resizable(|current| if relative { current.saturating_add(size) } else { size })?;
        let loss = text_if(discard, " and destroy any data beyond that");
        let change = context.risky_change(&format!("resize {outcome}{loss}"), &volume, discard)?;
        let control = change.control();
        let name = volume.clone();
        let request = v1::ResizeVolumeRequest {
            name,
            size,
            relative,
            shrink,
            discard,
            request_id: request_id(),
            ..Default::default()
        };
        let Some(resized) = change.send(request, Rpc::resize_volume).await? else {
            return Ok(change.preview());
        };
        if let Some(shrink) = resized.job {
            return wait.finish(control, shrink.id, job::started("volume.resize/2", &shrink)).await;
        }
        wait_until_ready(control, &volume).await?;
        let size = control.volume(&volume).await?.size;
        devices.wait_for_size(size)?;
        let mut message = format!("Resized volume {volume} to {}", exact_size(size));
        if reconnect {
            reconnect_clients(control, &volume).await?;
            message +=
                " and requested that its clients reconnect (the host logs any that it cannot disconnect)";
        }
        Ok(Output::new(
            "volume.resize/2",
            json!({"name": volume, "size_bytes": size, "message": message}),
            message,
        ))
    }
}

/// Has the volume's node close its NBD connections. metad declines until the session knows the new size,
/// because clients that reconnected earlier would see the old one.
async fn reconnect_clients(control: &Control, volume: &str) -> Result<()> {
    let start = Instant::now();
    let request = v1::ReconnectVolumeRequest { name: volume.to_owned() };
    while !control.call(request.clone(), Rpc::reconnect_volume).await?.reached {
        if start.elapsed() > READY_TIMEOUT {
            let message = format!("volume {volume} was resized, but its clients were not disconnected");
            return Err(Failure::new(ErrorCode::VOLUME_TIMEOUT, message)
                .cause("its session has not applied the new size yet")
                .fix(format!("blockctl volume show {volume}")));
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    Ok(())
}

/// Make a clone independent of its parent.
///
/// A job copies all data that the clone still reads from its parent. The clone stays online.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("volume flatten web2 --wait"))]
pub struct Flatten {
    /// Name of the clone.
    volume: String,
    #[command(flatten)]
    wait: job::OptionalWait,
}

impl Flatten {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let change = context.change(&format!("flatten volume {}", self.volume))?;

        let request = v1::FlattenVolumeRequest {
            name: self.volume.clone(),
            request_id: request_id(),
            ..Default::default()
        };
        let Some(flatten) = change.send(request, Rpc::flatten_volume).await? else {
            return Ok(change.preview());
        };
        self.wait.finish(change.control(), flatten.id, job::started("volume.flatten/2", &flatten)).await
    }
}
