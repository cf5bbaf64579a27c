//! `blockd-csi`, the controller and the node plugin for Kubernetes.

use clap::Parser;
use std::process::ExitCode;

fn main() -> ExitCode {
    let arguments = csi::Arguments::parse();
    platform::abort_on_panic();
    platform::finish(csi::run(arguments).map(|()| ExitCode::SUCCESS))
}
