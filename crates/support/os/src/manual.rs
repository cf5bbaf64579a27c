//! Generates manual pages from a program's command-line definition.
//!
//! `cargo xtask package` links none of the programs, so it runs each as `PROGRAM --write-manual DIR`. The option is
//! meant only for packagers and does not appear in `--help`.

use clap::{Command, CommandFactory};
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};
use std::io;
use std::path::Path;
use std::process::ExitCode;

/// If the arguments of this process are `--write-manual DIR`, writes one page for the program and one for each of
/// its subcommands into that existing directory, and returns the exit code. Otherwise returns `None`.
#[must_use]
pub fn write_if_requested<Arguments: CommandFactory>() -> Option<ExitCode> {
    let mut args = std::env::args_os().skip(1);
    args.next().filter(|first| first == "--write-manual")?;
    let dir = args.next()?;
    let mut command = Arguments::command().disable_help_subcommand(true);
    command.build();
    Some(match write_pages(&command, Path::new(&dir)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: cannot write the manual pages to {}: {error}", dir.display());
            ExitCode::FAILURE
        }
    })
}

fn write_pages(command: &Command, dir: &Path) -> io::Result<()> {
    let name = command.get_display_name().unwrap_or(command.get_name());
    std::fs::write(dir.join(format!("{name}.1")), page(command)?)?;
    command
        .get_subcommands()
        .filter(|child| !child.is_hide_set())
        .try_for_each(|child| write_pages(child, dir))
}

fn page(command: &Command) -> io::Result<Vec<u8>> {
    // clap_mangen would put the text after the help under the heading "EXTRA", and join its lines.
    let man = Man::new(command.clone().after_help(None::<&str>));
    let mut page = Vec::new();
    man.source(concat!("blockd ", env!("CARGO_PKG_VERSION"))).manual("blockd manual").render(&mut page)?;
    if let Some(text) = command.get_after_help().map(ToString::to_string) {
        let mut examples = Roff::new();
        examples.control("SH", ["EXAMPLES"]).control("nf", []);
        for line in text.trim_start_matches("Examples:\n").lines() {
            examples.text([roman(line.trim_start())]);
        }
        examples.control("fi", []).to_writer(&mut page)?;
    }
    Ok(page)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn examples_get_a_section_that_keeps_their_lines() {
        let command = Command::new("tool").about("Do it").after_help("Examples:\n  tool a\n  tool --b");
        let page = String::from_utf8(page(&command).unwrap()).unwrap();
        assert!(page.ends_with(".SH EXAMPLES\n.nf\ntool a\ntool \\-\\-b\n.fi\n"), "{page}");
        assert!(!page.contains("EXTRA"), "{page}");
    }
}
