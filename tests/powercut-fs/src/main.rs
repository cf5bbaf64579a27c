//! A FUSE file system that simulates power cuts by losing and tearing unflushed writes.
//!
//! It passes requests through to a backing directory. `drive` models the data loss and `mount` implements
//! FUSE. The program prints `mounted`, then executes one command per line of its standard input, and unmounts
//! when that input ends. `client.rs` implements the other side of this protocol.
//!
//! | command | effect | response |
//! | --- | --- | --- |
//! | `hold` | flushes block until the power cut | `held` |
//! | `OPERATIONS EFFECT` | starts a fault, such as `write,flush 100ms` | `injected` |
//! | `bad-sectors OFFSET...` | the sectors at these byte offsets of every file fail reads until they are rewritten | `injected` |
//! | `repair` | ends all such faults | `repaired` |
//! | `ignore-flushes DELAY LOSS` | flushes do nothing from now on, and a write is durable after `DELAY`, such as `1000ms` | `ignoring` |
//! | `off` | cuts the power | the numbers of unflushed, lost and torn pages |
//! | `off-keeping-files` | the same, but open files work again after `on`, as a loop device needs | the same |
//! | `on` | restores the power | `on` |
//!
//! The operations are `read`, `write` and `flush`. The effect is a delay, `hang`, `fail`, `fail-once` or, for reads,
//! `corrupt`. Of the writes that are younger than the delay, a power cut loses `some` at random, the `newest` from a
//! random point on, or `all`.

mod drive;
mod faults;
mod lying_cache;
mod mount;

use anyhow::{Context, Result};
use clap::Parser;
use std::io::BufRead;
use std::path::PathBuf;

/// The exit code if the file system cannot be mounted.
const CANNOT_MOUNT: i32 = 3;

/// Mount a file system that loses unflushed writes on a simulated power cut
///
/// Reads the commands hold, ignore-flushes, off, on and repair, and faults such as "write 100ms", from standard
/// input. Unmounts when the input ends.
#[derive(Parser)]
struct Args {
    /// Directory that stores the files
    backing_dir: PathBuf,
    /// Directory to mount the file system on
    mount_point: PathBuf,
    /// Seed that decides which writes are lost
    seed: u64,
}

fn main() -> Result<()> {
    let args = Args::parse();
    let (disk, session) = match mount::mount(&args.backing_dir, &args.mount_point, args.seed) {
        Ok(mounted) => mounted,
        Err(e) => {
            eprintln!("{e:#}");
            std::process::exit(CANNOT_MOUNT);
        }
    };
    println!("mounted");
    for line in std::io::stdin().lock().lines() {
        match line?.as_str() {
            "hold" => {
                disk.hold();
                println!("held");
            }
            "repair" => {
                disk.faults().repair();
                println!("repaired");
            }
            "off" => {
                let cut = disk.drive().power_off()?;
                disk.release();
                println!("{cut}");
            }
            "off-keeping-files" => {
                let cut = disk.drive().power_off_keeping_files()?;
                disk.release();
                println!("{cut}");
            }
            "on" => {
                disk.drive().power_on();
                println!("on");
            }
            command if let Some(mode) = command.strip_prefix("ignore-flushes ") => {
                disk.drive()
                    .ignore_flushes(mode.parse().with_context(|| format!("invalid command {command:?}"))?);
                println!("ignoring");
            }
            fault => {
                disk.faults().add(fault).with_context(|| format!("invalid command {fault:?}"))?;
                println!("injected");
            }
        }
    }
    disk.faults().repair();
    session.umount_and_join().context("unmounting")
}
