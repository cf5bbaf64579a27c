//! `blockctl doctor`: examines the cluster or one volume, and names the root cause of its problems.
//!
//! [`gather`] does all the I/O, and fills an [`Evidence`](evidence::Evidence) with whatever responds. The [`rules`]
//! are pure functions of the evidence, and add findings to a [`Report`](report::Report). The report chooses the
//! verdict, and [`render`] formats it. [`bundle`] writes the archive of `--bundle`.

mod bundle;
mod evidence;
mod gather;
mod redact;
mod render;
mod report;
mod rules;

use crate::commands::block_on;
use crate::context::Context;
use crate::error::Result;
use crate::output::Output;
use std::path::PathBuf;

/// Check the cluster or one volume, and name the cause of any problem.
///
/// The command checks the quorum, nodes, versions, clocks, certificates, each link between two nodes with small and
/// large packets, drives, capacity and attachments. It ends with one verdict and the next command to run. It changes
/// nothing, and also works without a quorum.
///
/// Exits with 1 if it finds a warning or an error.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("doctor", "doctor web", "doctor --bundle support.tar.gz"))]
pub struct Doctor {
    /// Judge only this volume's path, and show its latency by stage.
    volume: Option<String>,
    /// Also write the report, the cluster's state and the daemons' logs to this new .tar.gz file. It contains no
    /// keys, tokens or volume data.
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
}

impl Doctor {
    pub fn run(self, context: &Context) -> Result<Output> {
        let volume = self.volume.as_deref();
        if let Some(path) = &self.bundle {
            bundle::check_path(path)?;
            if let Some(preview) = context.preview(&format!("write a support bundle to {}", path.display())) {
                return Ok(preview);
            }
        }
        let evidence = block_on(gather::gather(context, volume, self.bundle.is_some()))?;
        let report = rules::diagnose(&evidence);
        let mut output = render::output(&report);
        if let Some(path) = &self.bundle {
            let missing = bundle::write(context, path, evidence, &output)?;
            render::add_bundle(&mut output, path, &missing);
        }
        Ok(output)
    }
}
