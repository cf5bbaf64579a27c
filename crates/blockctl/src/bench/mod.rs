//! `blockctl bench`: measures a scratch volume on a live cluster.
//!
//! The command writes only to a volume that it has just created under a random name. It deletes that volume on every
//! path, including a signal. If the process is killed, metad expires the volume. A connection stays open from the
//! first job to the last, because an attached volume does not expire.

mod report;

use crate::commands::volume;
use crate::local::LocalNode;
use crate::prelude::*;
use crate::progress::Progress;
use crate::runtime::{handle_interrupts, runtime};
use client::uri::Uri;
use import_export::interrupt::{self, receive};
use load_generator::bench::Measurement;
use load_generator::suite::{FILL_BYTES, Step, TESTS, fill_and_test};
use report::{Floor, Promise, Report};
use std::collections::HashMap;
use std::sync::mpsc::channel;
use tokio::runtime::Runtime;

/// When metad removes the volume of a killed command. It must exceed the wait for the new replicas.
const EXPIRES_AFTER: &str = "2m";
/// The command refuses to fill any drive beyond this percentage.
const FILL_PERCENT_MAX: u64 = 90;
const DETACH_TIMEOUT: Duration = Duration::from_secs(10);

/// Measure the speed of a scratch volume, and check the promises of the classes.
///
/// The command creates a volume, runs seven tests on it from this host, and deletes it. It shows the results beside
/// the latency of the drives and the network. It touches no other volume, but competes with running guests for about
/// a minute. If the command is killed, its volume expires after two minutes.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "bench",
    "bench --class standard --require standard",
    "bench --pool nvme --size 20GiB --secs 60 --format json",
))]
pub struct Bench {
    /// Class of the scratch volume. Its pool, copies and limits apply.
    #[arg(long, value_name = "NAME")]
    class: Option<String>,
    /// Pool of the scratch volume [default: that of the class, or the default pool]
    #[arg(long, value_name = "NAME")]
    pool: Option<String>,
    /// Project in which to create the scratch volume.
    #[arg(long, value_name = "NAME")]
    project: Option<String>,
    /// Size of the scratch volume, which is filled completely. It is rounded up to a multiple of 4 MiB.
    #[arg(long, default_value = "1GiB", value_parser = values::size)]
    size: u64,
    /// Duration of each test.
    #[arg(long, value_name = "DURATION", default_value = "5", value_parser = test_duration)]
    secs: Duration,
    /// Exit with 1 unless this promise holds. Repeat for each one.
    #[arg(long, value_name = "PROMISE")]
    require: Vec<Promise>,
    #[command(flatten)]
    local: LocalNode,
}

fn test_duration(text: &str) -> Result<Duration, String> {
    let duration = values::duration(text)?;
    if duration < Duration::from_millis(100) { Err("expected at least 100ms".into()) } else { Ok(duration) }
}

/// The volume that this command has created.
struct Scratch {
    runtime: Runtime,
    control: Control,
    name: String,
    /// The node that runs the tests.
    node: v1::BlockdStatus,
}

impl Bench {
    pub fn run(self, context: &Context) -> Result<Output> {
        handle_interrupts()?;
        let runtime = runtime()?;
        let node = runtime.block_on(self.local.status(context))?;
        let request = self.volume_request(node.node);
        let name = request.name.clone();
        let size = exact_size(request.size);
        let change = context.change(&format!("create, measure and delete a scratch volume of {size}"))?;
        interrupt::defer();
        let Some(created) = runtime.block_on(change.send(request, Rpc::create_volume))? else {
            return Ok(change.preview());
        };

        let scratch = Scratch { runtime, control: context.control()?, name, node };
        let measured = scratch.measure(self.secs);
        let name = &scratch.name;
        let deleted = scratch.delete(created.id);
        match (measured, deleted) {
            (Ok(report), Ok(())) => Ok(report.output(&self.require)),
            (Err(error), Ok(())) => Err(error.cause(format!("the scratch volume {name} was deleted"))),
            (Err(error), Err(_)) | (Ok(_), Err(error)) => Err(error.cause(format!(
                "the scratch volume {name} was not deleted, and expires after {EXPIRES_AFTER}"
            ))),
        }
    }

    fn volume_request(&self, near: u32) -> v1::CreateVolumeRequest {
        let project = self.project.as_ref().map(|project| format!("{project}/")).unwrap_or_default();
        let fixed = [("expires_after", EXPIRES_AFTER), ("grow_up_to", "none")];
        let chosen = [("class", &self.class), ("pool", &self.pool)];
        let chosen = chosen.into_iter().filter_map(|(key, value)| Some((key, value.as_deref()?)));
        let properties = fixed.into_iter().chain(chosen).map(|(key, value)| (key.into(), value.into()));
        let size = self.size.max(1).checked_next_multiple_of(FILL_BYTES as u64);
        v1::CreateVolumeRequest {
            name: format!("{project}bench-{}", hex::encode(&request_id()[..6])),
            // metad refuses a size that is too large, and names the limit.
            size: size.unwrap_or(self.size),
            near,
            config: Some(v1::VolumeConfig { properties: properties.collect(), ..Default::default() }),
            request_id: request_id(),
            ..Default::default()
        }
    }
}

impl Scratch {
    fn measure(&self, duration: Duration) -> Result<Report> {
        let control = &self.control;
        let name = self.name.as_str();
        let (volume, properties, drives) = self.runtime.block_on(async {
            volume::wait_until_ready(control, name).await?;
            let properties =
                control.call(v1::GetPropertiesRequest { name: name.into() }, Rpc::get_properties);
            let volume = control.volume(name).await?;
            let properties = properties.await?.properties;
            let drives = control.call(v1::ListDrivesRequest {}, Rpc::list_drives).await?.drives;
            Ok::<_, Failure>((volume, properties, drives))
        })?;
        check_space(&volume, &drives)?;
        interrupt::check()?;

        // The drives and links are tested first, while they carry none of this command's load.
        let request = v1::ExamineRequest { links: true, drives: true, ..Default::default() };
        let floor = match self.runtime.block_on(control.examine(request)) {
            Ok(nodes) => Ok(Floor::new(self.node.node, &volume, &drives, &nodes)),
            Err(error) => Err(Failure::from(error).message),
        };
        interrupt::check()?;

        let results = self.run_tests(volume.size, duration)?;
        let properties = HashMap::from_iter(properties.into_iter().map(|p| (p.key, p.value)));
        Ok(Report { node: self.node.name.clone(), volume, properties, floor, results })
    }

    /// The I/O runs on another thread, so that this one notices a signal even while a request hangs.
    fn run_tests(&self, size: u64, duration: Duration) -> Result<Vec<Measurement>> {
        let uri = Uri::unix(&self.node.nbd_socket, &self.name);
        let (sender, steps) = channel();
        std::thread::spawn(move || {
            if let Err(error) = fill_and_test(&uri, duration, &sender, || interrupt::check().is_err()) {
                let _ = sender.send(Step::Failed(error.to_string()));
            }
        });
        let mut progress = Progress::new();
        let mut results = Vec::new();
        while let Some(step) = receive(&steps)? {
            match step {
                Step::Filled(bytes) => progress.report(bytes, size, || "filling the scratch volume".into()),
                Step::Measured(result) => {
                    results.push(result);
                    let done = results.len() as u64;
                    let all = TESTS.len() as u64;
                    progress.report(done, all, || format!("completed {done} of {all} tests"));
                }
                Step::Failed(cause) => {
                    let message = format!("the benchmark cannot use volume {}", self.name);
                    return Err(Failure::new(ErrorCode::BENCH_FAILED, message)
                        .cause(cause)
                        .fix("blockctl doctor"));
                }
            }
        }
        interrupt::check()?;
        assert_eq!(results.len(), TESTS.len(), "the I/O thread has panicked");
        Ok(results)
    }

    /// Deletes the volume once the I/O thread has closed it, or by force if a request hangs.
    fn delete(&self, id: u64) -> Result<()> {
        self.runtime.block_on(async {
            let detached = volume::wait_for(&self.control, &self.name, v1::WaitFor::Detached, DETACH_TIMEOUT)
                .await
                .is_ok();
            let request = v1::DeleteVolumeRequest {
                name: self.name.clone(),
                expected_id: Some(id),
                force: if detached { String::new() } else { "its benchmark has ended".into() },
                request_id: request_id(),
                with_snapshots: true,
                now: true,
                despite_clones: false,
                ..Default::default()
            };
            self.control.call(request, Rpc::delete_volume).await?;
            Ok(())
        })
    }
}

/// Refuses to fill a volume that would take the last space from the guests.
fn check_space(volume: &v1::Volume, drives: &[v1::Drive]) -> Result<()> {
    for share in &volume.shares {
        let Some(drive) = drives.iter().find(|drive| drive.id == share.drive) else { continue };
        let needed = (u64::from(share.chunks) * volume.chunk_bytes).min(volume.size);
        // Each slice fills up by itself, and any of them may have all of the share's chunks.
        let slices = drive.slices.iter().map(|slice| ("could fill a slice of", slice.used, slice.capacity));
        let mut parts = [("would fill", drive.used, drive.capacity)].into_iter().chain(slices);
        let overfilled = parts.find(|(_, used, capacity)| used + needed > capacity / 100 * FILL_PERCENT_MAX);
        if let Some((fills, used, capacity)) = overfilled {
            let path = &drive.path;
            let node = &drive.node_name;
            let [used, capacity, needed] = [used, capacity, needed].map(format_size);
            let message = format!("the benchmark {fills} drive {path} on {node} beyond {FILL_PERCENT_MAX} %");
            return Err(Failure::new(ErrorCode::BENCH_NO_SPACE, message)
                .cause(format!("{used} of {capacity} are in use, and the scratch volume needs {needed}"))
                .fix("use a smaller --size, or free some space"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_that_would_fill_a_drive_is_refused() {
        let shares = vec![v1::DriveShare { node: 1, drive: 7, chunks: 2, ..Default::default() }];
        let volume = v1::Volume { size: 300 << 20, chunk_bytes: 100 << 20, shares, ..Default::default() };
        let check = |used_mib: u64| {
            let drive = v1::Drive { id: 7, capacity: 1000 << 20, used: used_mib << 20, ..Default::default() };
            check_space(&volume, &[drive]).map_err(|error| error.code)
        };
        assert_eq!((check(700), check(701)), (Ok(()), Err(ErrorCode::BENCH_NO_SPACE)));

        let check_slice = |used_mib: u64| {
            let slice = |used| v1::DriveSlice { capacity: 1000 << 20, used, ..Default::default() };
            let used = used_mib << 20;
            let slices = vec![slice(0), slice(used_mib << 20)];
            let drive = v1::Drive { id: 7, capacity: 2000 << 20, used, slices, ..Default::default() };
            check_space(&volume, &[drive]).map_err(|error| error.code)
        };
        assert_eq!((check_slice(700), check_slice(701)), (Ok(()), Err(ErrorCode::BENCH_NO_SPACE)));
    }
}
