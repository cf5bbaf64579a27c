//! `blockctl load`: the command line of the load generator in [`load_generator`].

use crate::prelude::*;
use client::nbd_client::{Client, Settings};
use client::uri::Uri;
use import_export::check_creatable;
use load_generator::{CheckOptions, Options, Report};
use std::fmt::Display;

/// Write random data to a volume and log every acknowledgement, to test for lost writes.
///
/// This overwrites the volume's contents. Afterwards, `load check` compares the volume with the log.
#[derive(clap::Args, Debug)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
#[command(after_help = examples!(
    "load 'nbd+unix:///scratch?socket=/run/blockd/nbd.sock' --log load.log --secs 60",
))]
pub struct Load {
    #[command(subcommand)]
    command: Option<Command>,
    /// NBD URI of the volume.
    #[arg(required = true)]
    uri: Option<Uri>,
    /// File to append the log of writes, acknowledgements and flushes to.
    #[arg(long, required = true, value_name = "FILE")]
    log: Option<PathBuf>,
    /// If the connection is lost, try to reconnect for this long [default if no value is given: 60s]
    #[arg(long, value_name = "DURATION", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "60s", value_parser = values::duration)]
    reconnect: Option<Duration>,
    /// Number of writes to keep in flight, at most 4096.
    #[arg(long, value_name = "N", default_value_t = 32)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=4096))]
    depth: u16,
    /// Number of seconds to run.
    #[arg(long, default_value = "10", value_parser = values::duration)]
    secs: Duration,
    /// Write only to the first SIZE bytes [default: the entire volume]
    #[arg(long, value_name = "SIZE", value_parser = values::size)]
    span: Option<u64>,
    /// Seed for the offsets and sizes of the writes [default: random]
    #[arg(long)]
    seed: Option<u64>,
}

#[derive(clap::Subcommand, Debug)]
enum Command {
    /// Verify that a volume holds every write that the log records as acknowledged.
    ///
    /// Exits with 1 if a block is missing, torn or unreadable. Nothing may write to the volume during the
    /// check.
    #[command(after_help = examples!(
        "load check 'nbd+unix:///scratch?socket=/run/blockd/nbd.sock' load.log",
    ))]
    Check {
        /// NBD URI of the volume.
        uri: Uri,
        /// Log that `blockctl load` wrote.
        log: PathBuf,
        /// Require only the writes that were flushed. Use this after the entire cluster lost power.
        #[arg(long)]
        flushed_only: bool,
    },
}

impl Load {
    pub fn run(self, context: &Context) -> Result<Output> {
        if let Some(Command::Check { uri, log, flushed_only }) = self.command {
            let options = CheckOptions { uri, log, flushed_only, settings: Settings::default() };
            let report = load_generator::check(&options).map_err(load_error)?;
            return Ok(format_report("load.check/1", &report, report.to_string(), report.ok()));
        }
        let (uri, log) = self.uri.zip(self.log).expect("clap requires both unless there is a subcommand");
        let volume = &uri.export;
        let duration = format_duration(self.secs);
        let action =
            format!("overwrite volume {volume} for {duration} ({uri}), logging to {}", log.display());
        if let Some(output) = context.confirm(&action, volume)? {
            Client::query(&uri, Settings::default()).map_err(load_error)?;
            if !log.exists() {
                check_creatable(&log).map_err(|error| load_error(format!("{}: {error}", log.display())))?;
            }
            return Ok(output);
        }
        let options = Options {
            reconnect: self.reconnect,
            depth: self.depth.into(),
            run_for: self.secs,
            span: self.span,
            seed: self.seed,
            ..Options::new(uri, log)
        };
        let report = load_generator::run(&options).map_err(load_error)?;
        Ok(format_report("load/1", &report, describe(&report), report.ok()))
    }
}

fn describe(report: &Report) -> String {
    let Report { writes, flushes, errors, unknown, reconnects, iops, .. } = report;
    let [p50, p99, max, longest, gap, gap_end, elapsed] = [
        report.p50_us,
        report.p99_us,
        report.max_us,
        report.longest_us,
        report.longest_gap_us,
        report.longest_gap_ended_us,
        report.elapsed_us,
    ]
    .map(|micros| format!("{:.2?}", Duration::from_micros(micros)));
    details(&[
        ("Writes", format!("{writes} ({}) in {elapsed}, {iops} IOPS", format_size(report.bytes))),
        ("Flushes", flushes.to_string()),
        ("Write latency", format!("p50 {p50}, p99 {p99}, max {max}")),
        ("Slowest request", longest),
        ("Longest stall", format!("{gap}, ending at {gap_end}")),
        ("Errors", format!("{errors} (writes with unknown outcome: {unknown}, reconnects: {reconnects})")),
        ("First error", report.first_error.clone().unwrap_or_default()),
        ("Connection lost", report.connection_error.clone().unwrap_or_default()),
    ])
}

fn format_report(schema: &str, report: &impl serde::Serialize, text: String, ok: bool) -> Output {
    let mut json = serde_json::to_value(report).expect("reports serialize");
    json["ok"] = ok.into();
    Output::new(schema, json, text).fail_unless(ok)
}

fn load_error(error: impl Display) -> Failure {
    Failure::new(ErrorCode::LOAD_FAILED, error.to_string())
        .fix("check the URI, the path of the log, and blockctl volume show VOLUME")
}
