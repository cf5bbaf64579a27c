//! Saves the results of a benchmark, and turns them into tables and plots.
//!
//! Every run writes its results as JSON, its tables and its plots to `target/bench`. `--update-docs` also writes them
//! to the documentation. The tables and plots depend only on the JSON, so `--from` can redraw them.

use crate::bench::report;
use anyhow::{Context, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};

const PUBLISHED_DIR: &str = "docs/benchmarks";
const IMAGE_DIR: &str = "docs/images";

/// Generated Markdown, and the place in the documentation where it belongs.
pub struct Section {
    pub document: &'static str,
    /// The name in the comments that mark the section's begin and end.
    pub marker: &'static str,
    pub text: String,
}

/// The raw results of one benchmark.
pub trait Results: Serialize + DeserializeOwned + Default {
    /// The name of the benchmark's files, without an extension.
    const NAME: &str;

    fn sections(&self) -> Vec<Section>;

    /// Returns the file names and the contents of the SVG images.
    fn plots(&self) -> Vec<(&'static str, String)>;
}

#[derive(clap::Args)]
#[group(skip)]
pub struct Options {
    /// Run one short round on small volumes, and do not fail if a target is missed
    #[arg(long, conflicts_with_all = ["update_docs", "from"])]
    pub quick: bool,
    /// Number of rounds [default: 3 or 5, depending on the benchmark]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..))]
    rounds: Option<u8>,
    /// Write the results, tables and plots to the documentation as well as to target/bench
    #[arg(long)]
    update_docs: bool,
    /// Measure nothing, and take the results from this file in target/bench or docs/benchmarks
    #[arg(long, value_name = "FILE")]
    from: Option<PathBuf>,
}

impl Options {
    pub fn rounds(&self, default: usize) -> usize {
        self.rounds.map_or(if self.quick { 1 } else { default }, usize::from)
    }

    /// Returns the duration of a job in seconds.
    pub fn secs(&self) -> u64 {
        if self.quick { 1 } else { 2 }
    }

    /// Quick runs have a directory of their own, so that they never replace the results of a full run.
    fn dir(&self) -> PathBuf {
        e2e::binaries::target_dir().join(if self.quick { "bench/quick" } else { "bench" })
    }

    /// Handles `--from`. Returns false if the option is absent, so that the caller must measure.
    pub fn redraw<R: Results>(&self) -> Result<bool> {
        let Some(file) = &self.from else { return Ok(false) };
        self.finish(&read::<R>(file)?).map(|()| true)
    }

    /// Returns the latest results, for a run that repeats only a part of them.
    pub fn earlier<R: Results>(&self) -> Result<R> {
        let dirs = [Some(self.dir()), (!self.quick).then(|| PUBLISHED_DIR.into())];
        let mut files = dirs.into_iter().flatten().map(|dir| json_file::<R>(&dir));
        files.find(|file| file.exists()).map_or_else(|| Ok(R::default()), |file| read(&file))
    }

    /// Writes the results so far to `target/bench`.
    pub fn save<R: Results>(&self, results: &R) -> Result<()> {
        let dir = self.dir();
        write_files(results, &dir, &dir)?;
        let sections = Vec::from_iter(results.sections().into_iter().map(|section| section.text));
        Ok(fs::write(dir.join(R::NAME).with_extension("md"), sections.join("\n"))?)
    }

    /// Saves the final results, and updates the documentation if that was requested.
    pub fn finish<R: Results>(&self, results: &R) -> Result<()> {
        self.save(results)?;
        println!("\nThe results, tables and plots are in {}", self.dir().display());
        if self.update_docs {
            write_files(results, Path::new(PUBLISHED_DIR), Path::new(IMAGE_DIR))?;
            for Section { document, marker, text } in results.sections() {
                report::replace_section(document, marker, &text)?;
            }
        }
        Ok(())
    }
}

fn json_file<R: Results>(dir: &Path) -> PathBuf {
    dir.join(R::NAME).with_extension("json")
}

fn read<R: Results>(file: &Path) -> Result<R> {
    let parse = || -> Result<R> { Ok(serde_json::from_str(&fs::read_to_string(file)?)?) };
    parse().with_context(|| format!("cannot read the results in {}", file.display()))
}

fn write_files<R: Results>(results: &R, json_dir: &Path, image_dir: &Path) -> Result<()> {
    fs::create_dir_all(json_dir)?;
    let mut json = serde_json::to_value(results)?;
    round(&mut json);
    // Each sample gets a line, and begins with this key.
    fs::write(json_file::<R>(json_dir), json.to_string().replace("{\"cpu_us\"", "\n{\"cpu_us\"") + "\n")?;
    results.plots().into_iter().try_for_each(|(name, svg)| Ok(fs::write(image_dir.join(name), svg)?))
}

/// Drops the digits that are only noise.
fn round(json: &mut Value) {
    match json {
        Value::Array(values) => values.iter_mut().for_each(round),
        Value::Object(values) => values.values_mut().for_each(round),
        Value::Number(number) if number.is_f64() => {
            *json = number.as_f64().map(|value| (value * 1e3).round() / 1e3).into();
        }
        _ => {}
    }
}

/// Returns a sentence that says where and how the results were measured.
pub fn describe_machine(options: &Options) -> Result<String> {
    let cpus = fs::read_to_string("/proc/cpuinfo")?;
    let model = cpus.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let model = model.map_or("an unknown processor", |(_, model)| model);
    let release = fs::read_to_string("/proc/sys/kernel/osrelease")?;
    let linux = Vec::from_iter(release.split(['.', '-']).take(2)).join(".");
    let quick = if options.quick { " This was a quick run, so the figures are rough." } else { "" };
    Ok(format!(
        "Measured on {} cores ({model}) with Linux {linux}.{quick}",
        std::thread::available_parallelism()?
    ))
}
