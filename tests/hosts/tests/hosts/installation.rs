//! The commands of the installation guide lead from the package to a healthy cluster.

use crate::{boot, wait_for_cluster, with_logs};
use anyhow::{Context, Result};
use e2e::guide;
use hosts::Lab;

/// Returns the first join token in `text`, which may be abbreviated.
fn token_in(text: &str) -> Option<String> {
    text.split_whitespace().find(|word| word.starts_with("blockd1-")).map(String::from)
}

#[test]
#[ignore = "boots hosts"]
fn the_installation_guide_works_as_written() -> Result<()> {
    let lab = Lab::new()?;
    with_logs(boot(&lab, 3)?, |hosts| {
        hosts.iter().try_for_each(|host| host.install(&hosts::package()?))?;
        let mut token = String::new();
        for mut step in guide::steps("docs/guides/installation.md")? {
            let host = hosts.iter().find(|host| step.host == Some(host.name()));
            let host = host.with_context(|| format!("give `{}` the prompt of a host", step.command))?;
            step.replace("10.0.0.", "10.77.0.");
            step.replace("/dev/loop10", host.drives()[0]);
            step.replace("/dev/nvme0n1", host.drives()[0]);
            let placeholder = token_in(&step.command).unwrap_or_else(|| "TOKEN".into());
            let script = step.command.replace(&placeholder, &token);
            token = token_in(&step.check(&mut host.shell(&script))?).unwrap_or(token);
        }
        wait_for_cluster(&hosts[0], 3, 3, 3)
    })
}
