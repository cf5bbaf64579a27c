//! `blockd-csi`, the controller and the node plugin for Kubernetes.

use clap::Parser;
use std::process::ExitCode;

fn main() -> ExitCode {
    let arguments = csi::Arguments::parse();
    os::abort_on_panic();
    os::finish(csi::run(arguments).map(|()| ExitCode::SUCCESS))
}
