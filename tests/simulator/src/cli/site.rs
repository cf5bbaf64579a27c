//! The mode `--site`, which prints the latencies and speeds of a site in simulated time.

use super::Cli;
use proto::Span;
use simulator::site::{Case, Cpu, Drive, Figures, Hardware, Network};

/// The modelled hardware.
#[derive(clap::Args)]
#[command(next_help_heading = "Hardware for --site")]
pub(super) struct HardwareOptions {
    /// Rate of each host's link in Mbit/s
    #[arg(long, requires = "site", value_name = "N", default_value_t = Hardware::SITE.network.mbit, value_parser = clap::value_parser!(u64).range(10..=100_000))]
    link_mbit: u64,
    /// Send all traffic through one such link, as a throttled loopback device does
    #[arg(long, requires = "site")]
    loopback: bool,
    /// Use drives with a volatile cache that write 500 MB/s, instead of data-centre drives
    #[arg(long, requires = "site")]
    consumer_drives: bool,
    /// CPU time for writing 1 MiB on the guest's shard, in microseconds. A Skylake core needs 3200
    #[arg(long, requires = "site", value_name = "N", default_value_t = Cpu::SERVER.write_per_mib.0 / 1000, value_parser = clap::value_parser!(u64).range(100..=100_000))]
    cpu_micros: u64,
}

impl Cli {
    /// Measures all cases, or the one that `--seed` names, and prints a Markdown table.
    pub(super) fn run_site(&self) -> bool {
        let HardwareOptions { link_mbit, loopback, consumer_drives, cpu_micros } = self.hardware;
        let hardware = Hardware {
            network: Network { mbit: link_mbit, is_loopback: loopback },
            drive: if consumer_drives { Drive::CONSUMER } else { Drive::DATA_CENTRE },
            cpu: Cpu { write_per_mib: Span::micros(cpu_micros) },
        };
        let count = Case::ALL.len() as u64;
        let measure = |number: u64| {
            let (case, title) = Case::ALL[usize::try_from(number % count).expect("there are few cases")];
            (number, title, case.try_measure(hardware))
        };
        let mut rows = Vec::new();
        self.in_parallel(self.seed.map_or(0..count, |number| number..number + 1), measure, |row| {
            rows.push(row);
            true
        });
        rows.sort_by_key(|(number, ..)| *number);

        let network = if loopback { "one loopback device" } else { "links" };
        let drives = if consumer_drives { "consumer" } else { "data-centre" };
        println!(
            "Simulated: {network} of {link_mbit} Mbit/s, {drives} drives, {cpu_micros} µs of CPU time per MiB\n"
        );
        println!(
            "| Case | Median commit | p99 | Bulk I/O | Longest stall | Bytes sent per byte |\n| --- | ---: | ---: | ---: | ---: | ---: |"
        );
        for (_, title, result) in &rows {
            match result {
                Ok(figures) => println!("| {title} | {} |", cells(*figures).join(" | ")),
                Err(failure) => println!("FAILED: {title}: {}", failure.detail),
            }
        }
        rows.iter().all(|(.., result)| result.is_ok())
    }
}

fn cells(Figures { commit, rate, stall, sent_percent }: Figures) -> [String; 5] {
    let millis = |time: Span| format!("{:.2} ms", time.0 as f64 / 1e6);
    let (median, tail) = commit.map(|(median, tail)| (millis(median), millis(tail))).unwrap_or_default();
    let bulk = [format!("{rate} MB/s"), millis(stall), format!("{:.2}", sent_percent as f64 / 100.0)];
    let [rate, stall, sent] = if rate > 0 { bulk } else { Default::default() };
    [median, tail, rate, stall, sent]
}
