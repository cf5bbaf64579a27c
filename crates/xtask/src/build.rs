//! Where things are, and building them.

use anyhow::{Context, Result, bail};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The workspace's root.
pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .expect("crates/xtask lies two below the root")
        .to_path_buf()
}

pub fn target_dir() -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root().join("target"), PathBuf::from)
}

/// Which build a command uses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Profile {
    /// The build that the tests use.
    Dev,
    /// Optimized, and soon built.
    Release,
    /// blockd as it is installed and measured.
    Dist,
    /// The simulator: optimized, with unwinding panics.
    Sim,
    /// For thousands of seeds.
    SimLto,
}
impl Profile {
    fn flag(self) -> &'static str {
        match self {
            Profile::Dev => "dev",
            Profile::Release => "release",
            Profile::Dist => "dist",
            Profile::Sim => "sim",
            Profile::SimLto => "sim-lto",
        }
    }
    fn folder(self) -> &'static str {
        match self {
            Profile::Dev => "debug",
            Profile::Release => "release",
            Profile::Dist => "dist",
            Profile::Sim => "sim",
            Profile::SimLto => "sim-lto",
        }
    }
}

pub fn cargo() -> Command {
    let mut c = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    c.current_dir(root()).stdin(Stdio::null());
    c
}

/// Builds packages and returns the folder of their binaries.
pub fn build(profile: Profile, packages: &[&str], features: &[&str]) -> Result<PathBuf> {
    let mut c = cargo();
    c.args(["build", "--quiet", "--bins", "--profile", profile.flag()]);
    for p in packages {
        c.args(["-p", p]);
    }
    for f in features {
        c.args(["--features", f]);
    }
    run(&mut c)?;
    Ok(target_dir().join(profile.folder()))
}

/// The daemons and blockctl.
pub fn daemons(profile: Profile) -> Result<PathBuf> {
    build(profile, &["blockd", "metad", "blockctl"], &[])
}

/// The daemons and blockctl as they are installed, in one folder. Only the data path is worth the longer build.
pub fn dist() -> Result<PathBuf> {
    let others = build(Profile::Release, &["metad", "blockctl"], &[])?;
    let folder = build(Profile::Dist, &["blockd"], &[])?;
    for name in ["metad", "blockctl"] {
        let (from, to) = (others.join(name), folder.join(name));
        // A new file: the old one may be running.
        let _ = std::fs::remove_file(&to);
        std::fs::copy(&from, &to).with_context(|| format!("{} -> {}", from.display(), to.display()))?;
    }
    Ok(folder)
}

/// The daemons, blockctl and jepsen-like, of the same libraries as the tests: after these, only linking is left to do.
///
/// Cargo builds a library once for each set of features. Here the set is that of the whole workspace and its tests, for
/// which a test has to be among the targets: this is the smallest. It has the seeded bugs' switches in it, which only
/// the simulator can turn.
pub fn beside_tests() -> Result<PathBuf> {
    run(cargo().args(["build", "--quiet", "--workspace", "--bins", "--test", "determinism"]))?;
    Ok(target_dir().join(Profile::Dev.folder()))
}

/// Runs to the end; an error names the command.
pub fn run(c: &mut Command) -> Result<()> {
    let shown = shown(c);
    let status = c.status().with_context(|| format!("cannot start: {shown}"))?;
    if !status.success() {
        bail!("failed ({status}): {shown}");
    }
    Ok(())
}

/// Runs to the end and returns what it printed on stdout.
pub fn output(c: &mut Command) -> Result<String> {
    let shown = shown(c);
    let out = c.stderr(Stdio::piped()).output().with_context(|| format!("cannot start: {shown}"))?;
    if !out.status.success() {
        let said =
            [out.stdout, out.stderr].map(|b| String::from_utf8_lossy(&b).trim_end().to_owned()).join("\n");
        bail!("failed ({}): {shown}\n{}", out.status, said.trim());
    }
    Ok(String::from_utf8_lossy(&out.stdout).into_owned())
}

pub fn shown(c: &Command) -> String {
    let mut s = c.get_program().to_string_lossy().into_owned();
    for a in c.get_args() {
        s.push(' ');
        s.push_str(&a.to_string_lossy());
    }
    s
}
