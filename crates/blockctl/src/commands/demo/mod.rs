//! `blockctl demo`: creates a temporary development cluster, runs the [`Tour`] on it, and removes it.
//!
//! The demo may run on a host of a real cluster. It therefore never discovers a cluster: every request goes to a
//! socket in the directory that the demo has just created.

mod tour;

use crate::prelude::*;
use crate::runtime::handle_interrupts;
use dev_cluster::{DevCluster, DevError};
use import_export::interrupt;
use requirements::Clusters;
use std::io::{IsTerminal, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use tour::{POLL_INTERVAL, Tour};

/// Show a host failure, a snapshot, a clone and a rollback on a temporary cluster.
///
/// The demo starts seven hosts on the loopback interface, and verifies the data after each step. It needs no root,
/// and does not touch a real cluster on the same host. Its drives are files in `TMPDIR`, which needs 1.5 GiB of free space.
///
/// On a terminal, the cluster then keeps running for you to explore. Ctrl-C stops it and removes its files. After a
/// failure, the logs are kept.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("demo"))]
pub struct Demo {}

pub fn run(context: &Context) -> Result<Output> {
    if context.names_cluster() {
        return Err(Failure::usage(
            "the demo runs only on a temporary cluster of its own",
            "omit --dir, --endpoint and --config; TMPDIR chooses where the cluster is created",
        ));
    }
    if let Some(unmet) = Clusters::DEMO.unmet().into_iter().next() {
        return Err(DevError::from(unmet).into());
    }
    let parent = std::env::temp_dir();
    if let Some(output) = context.preview(&format!("run a temporary cluster in {}", parent.display())) {
        return Ok(output);
    }
    let program = std::env::current_exe().map_err(|error| Failure::io("/proc/self/exe", &error))?;

    handle_interrupts()?;
    interrupt::defer();
    // The sockets in the directory give full control over daemons that run as this user.
    let private = std::fs::Permissions::from_mode(0o700);
    let dir = tempfile::Builder::new().prefix("blockd-demo-").permissions(private).tempdir();
    let cluster = DevCluster::new(&dir.map_err(|error| Failure::io(parent.display(), &error))?.keep())?;
    let mut watchdog = start_watchdog(&program, &cluster)?;
    let result = show_and_clean_up(&program, &cluster, context.format == Format::Table);
    let _ = watchdog.kill();
    let _ = watchdog.wait();
    result
}

/// Starts a shell that removes the cluster if this process is killed, which closes the shell's standard input.
fn start_watchdog(program: &Path, cluster: &DevCluster) -> Result<Child> {
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", r#"read -r line; exec "$0" --dir "$1" dev down --wipe --yes"#]);
    shell.arg(program).arg(cluster.path());
    // In a process group of its own, the shell does not receive the terminal's signals.
    shell.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    shell.spawn().map_err(|error| Failure::io("/bin/sh", &error))
}

fn show_and_clean_up(program: &Path, cluster: &DevCluster, prints_steps: bool) -> Result<Output> {
    let mut tour = Tour::new(cluster, prints_steps);
    match tour.run() {
        Ok(login_link) => {
            if prints_steps && std::io::stdin().is_terminal() && std::io::stdout().is_terminal() {
                let_user_explore(program, cluster, &login_link);
            }
            remove(cluster)?;
            let text = "\nStopped the cluster and removed its files.";
            Ok(Output::new("demo/1", json!({"steps": tour.into_steps()}), text))
        }
        Err(failure) if failure.code == ErrorCode::INTERRUPTED => {
            remove(cluster)?;
            Err(Failure::interrupted())
        }
        // `dev up` has cleaned up after its own failure, and has named its logs if there are any.
        Err(failure) if cluster.info().is_err() => {
            let _ = std::fs::remove_dir(cluster.path());
            Err(failure)
        }
        Err(mut failure) => {
            if let Err(error) = dev_cluster::abandon(cluster) {
                failure = failure.cause(format!("the cleanup failed too: {error}"));
            }
            // The original remedy may be a command without --dir, which would act on this host's real cluster.
            Err(failure.fix(format!("read the logs, which are kept in {}", cluster.path().display())))
        }
    }
}

fn remove(cluster: &DevCluster) -> Result<()> {
    match dev_cluster::down(cluster, true) {
        // An interrupted `dev up` leaves only the empty directory.
        Err(DevError::NoCluster(_)) => {
            std::fs::remove_dir(cluster.path()).map_err(|error| Failure::io(cluster.path().display(), &error))
        }
        result => Ok(result.map(drop)?),
    }
}

/// Suggests some commands, and returns after Ctrl-C.
fn let_user_explore(program: &Path, cluster: &DevCluster, login_link: &str) {
    // The alias is not named `blockctl`, so that a line that is pasted without it cannot reach a real cluster.
    let _ = writeln!(
        std::io::stdout(),
        r#"
The cluster is still running. Open its dashboard, and accept the browser's warning about the certificate:

    {login_link}

Or try these commands in another terminal:

    alias democtl='"{program}" --dir "{dir}"'
    democtl status
    democtl top
    democtl snapshot list demo
    democtl dev kill n2
    democtl host list
    democtl dev start n2
    qemu-img info 'nbd+unix:///demo?socket={socket}'

Press Ctrl-C to stop the cluster and remove its files."#,
        program = program.display(),
        dir = cluster.path().display(),
        socket = cluster.nbd_socket(1).display(),
    );
    while interrupt::check().is_ok() {
        std::thread::sleep(POLL_INTERVAL);
    }
}
