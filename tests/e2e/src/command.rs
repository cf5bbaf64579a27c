//! Runs programs, with errors that show the command line and the program's output.

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::fmt;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Stdio};

/// Shorthands for [`Command`].
pub trait Run {
    /// Adds arguments, split at whitespace. Use [`Command::arg`] for an argument that may contain spaces.
    fn words(&mut self, args: &str) -> &mut Self;

    /// Starts the program in the background and captures its output.
    fn start(&mut self) -> Result<Process>;

    /// Starts the program in the background, with the input and output that the caller has chosen.
    fn start_uncaptured(&mut self) -> Result<Process>;

    /// Runs the program with its output going to this process's. Fails unless the program succeeds.
    fn run_attached(&mut self) -> Result<()>;

    /// Runs the program and returns its outcome, successful or not.
    fn outcome(&mut self) -> Result<Outcome> {
        self.start()?.wait()
    }

    /// Runs the program and returns its standard output. Fails unless the program succeeds.
    fn run(&mut self) -> Result<String> {
        Ok(self.outcome()?.success()?.text())
    }
}

impl Run for Command {
    fn words(&mut self, args: &str) -> &mut Self {
        self.args(args.split_whitespace())
    }

    fn start(&mut self) -> Result<Process> {
        self.stdout(Stdio::piped()).stderr(Stdio::piped()).start_uncaptured()
    }

    fn start_uncaptured(&mut self) -> Result<Process> {
        let command = command_line(self);
        let child = self.spawn();
        Ok(Process { child: Some(child.with_context(|| format!("cannot start `{command}`"))?), command })
    }

    fn run_attached(&mut self) -> Result<()> {
        let command = command_line(self);
        let status = self.status().with_context(|| format!("cannot start `{command}`"))?;
        ensure!(status.success(), "`{command}` failed ({status})");
        Ok(())
    }
}

fn command_line(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ")
}

/// Returns a shell that runs `script` if this process dies without running destructors, as on Ctrl-C. Further
/// arguments become `$0`, `$1` and so on. Dropping the started [`Process`] cancels the script.
pub fn watchdog(script: &str) -> Command {
    let mut shell = Command::new("sh");
    // The shell notices the death as the end of its standard input.
    shell.arg("-c").arg(format!("read -r line; {script}"));
    // In a process group of its own, the shell does not receive the terminal's signals.
    shell.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    shell
}

/// Sends `signal` to the process `pid`.
pub fn send_signal(pid: u32, signal: Signal) -> Result<()> {
    let process = Pid::from_raw(pid.try_into()?).context("0 is not a process ID")?;
    kill_process(process, signal).with_context(|| format!("cannot send {signal:?} to process {pid}"))
}

/// Returns a field of `/proc/PID/status`, such as `VmHWM`, in bytes.
pub fn process_memory(pid: u32, field: &str) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let value = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    let value = value.with_context(|| format!("process {pid} has no {field}"))?;
    Ok(value.trim().trim_end_matches(" kB").parse::<u64>()? << 10)
}

/// Returns a counter of `/proc/PID/io`.
pub fn io_counter(pid: u32, name: &str) -> Result<u64> {
    let path = format!("/proc/{pid}/io");
    let counters = std::fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
    let value = counters.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")?.parse().ok());
    value.with_context(|| format!("{path} lacks {name}"))
}

/// A background process that is killed when dropped.
///
/// Its output is not read before [`Process::wait`], so the process blocks if it prints more than a pipe
/// holds.
pub struct Process {
    /// `None` only while `wait` consumes the process.
    child: Option<Child>,
    command: String,
}

impl Process {
    fn child(&mut self) -> &mut Child {
        self.child.as_mut().expect("only `wait` takes the child")
    }

    /// Returns the process ID.
    pub fn id(&self) -> u32 {
        self.child.as_ref().expect("only `wait` takes the child").id()
    }

    /// Returns the exit status, or `None` if the process is still running.
    pub fn status(&mut self) -> Result<Option<ExitStatus>> {
        Ok(self.child().try_wait()?)
    }

    /// Returns whether the process has not exited yet.
    pub fn is_running(&mut self) -> Result<bool> {
        Ok(self.status()?.is_none())
    }

    /// Fails, showing the process's output, if it has exited.
    pub fn ensure_running(&mut self) -> Result<()> {
        let Some(status) = self.status()? else { return Ok(()) };
        let stdout = self.child().stdout.take().map(std::io::read_to_string).transpose()?.unwrap_or_default();
        let stderr = self.child().stderr.take().map(std::io::read_to_string).transpose()?.unwrap_or_default();
        anyhow::bail!("`{}` exited early ({status})\n{stdout}{stderr}", self.command)
    }

    /// Sends a signal to the process.
    pub fn signal(&mut self, signal: Signal) -> Result<()> {
        send_signal(self.id(), signal)
    }

    /// Waits for the process to exit and returns its outcome, successful or not.
    pub fn wait(mut self) -> Result<Outcome> {
        let output = self.child.take().expect("only `wait` takes the child").wait_with_output()?;
        Ok(Outcome {
            command: std::mem::take(&mut self.command),
            status: output.status,
            stdout: output.stdout,
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        })
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            // The process may have exited already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// The exit status and output of a program. The checking methods return `self` so that they can be chained.
pub struct Outcome {
    command: String,
    /// The exit status.
    pub status: ExitStatus,
    /// The standard output, which may be binary.
    pub stdout: Vec<u8>,
    /// The standard error.
    pub stderr: String,
}

impl Outcome {
    /// Returns the standard output as text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.stdout).into_owned()
    }

    /// Parses the standard output as JSON.
    pub fn json(&self) -> Result<Value> {
        serde_json::from_slice(&self.stdout).with_context(|| format!("expected JSON output: {self}"))
    }

    /// Fails unless the program succeeded.
    pub fn success(self) -> Result<Self> {
        ensure!(self.status.success(), "{self}");
        Ok(self)
    }

    /// Fails unless the program exited with `code`.
    pub fn exit_code(self, code: i32) -> Result<Self> {
        ensure!(self.status.code() == Some(code), "expected exit code {code}: {self}");
        Ok(self)
    }

    /// Fails unless `blockctl` failed with the error `code`, such as `E1203`.
    pub fn error_code(self, code: &str) -> Result<Self> {
        ensure!(!self.status.success(), "expected error {code}: {self}");
        self.mentions(&[code])
    }

    /// Fails unless the standard error contains all `phrases`.
    pub fn mentions(self, phrases: &[&str]) -> Result<Self> {
        ensure!(phrases.iter().all(|p| self.stderr.contains(p)), "expected {phrases:?} in the error: {self}");
        Ok(self)
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let stdout = std::str::from_utf8(&self.stdout).unwrap_or("(binary output)\n");
        write!(f, "`{}` ended with {}\n{stdout}{}", self.command, self.status, self.stderr.trim_end())
    }
}
