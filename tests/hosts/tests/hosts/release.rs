//! The output of `cargo xtask release`, used as a new user would use it.

use crate::{boot, read, with_logs, write};
use anyhow::{Context, Result, ensure};
use e2e::binaries::workspace_root;
use e2e::webdriver::{Browser, ENTER};
use e2e::{Json, Process, Run, eventually, prerequisites};
use hosts::{Host, Lab};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

const VERSION: &str = env!("CARGO_PKG_VERSION");
/// A web server on the lab's bridge.
const SITE: &str = "http://10.77.0.254";
const PASSWORD: &str = "correct horse battery";

#[test]
#[ignore = "boots hosts, and needs Chromium"]
fn the_readme_leads_from_apt_to_a_volume_and_the_dashboard_on_debian_12_and_13() -> Result<()> {
    prerequisites::require(&["chromedriver", "chromium", "curl", "python3"])?;
    let lab = Lab::new()?;
    let _server = serve_site(&lab)?;
    with_logs(boot(&lab, 2)?, |hosts| {
        for host in hosts.iter() {
            // The lab cannot reach Debian's mirrors.
            host.sh("rm -f /etc/apt/sources.list /etc/apt/sources.list.d/*")?;
        }
        install_from_site(hosts)?;
        let printed = follow_readme(hosts)?;
        write(&hosts[0], "web", 1)?;
        read(&hosts[1], "web", 1)?;

        let browser = Browser::start_with(lab.command("chromedriver"), lab.command("curl"), &lab.path(""))?;
        browser.open(word_with(&printed, "#user=admin")?)?;
        browser.fill("//input[@name='repeated']", PASSWORD)?;
        browser.fill("//input[@name='password']", &format!("{PASSWORD}{ENTER}"))?;
        browser.wait_for("//nav/a[@href='docs/']")?;
        browser.visit("volumes")?;
        browser.wait_for("//main//a[contains(., 'web')]")?;
        hosts.iter().try_for_each(|host| read_manual(&browser, host))?;

        let signed = lab.path("site/apt/dists/stable/InRelease");
        fs::write(&signed, fs::read_to_string(&signed)?.replace("Label: blockd", "Label: forged"))?;
        for host in hosts.iter() {
            host.sh("apt-cache show blockd-pve; apt-cache show blockd-share; rm -r /var/lib/apt/lists/*")?;
            host.shell("apt-get update").outcome()?.exit_code(100)?.mentions(&["is not signed"])?;
        }
        Ok(())
    })
}

/// Serves a copy of the site, which the test may change.
fn serve_site(lab: &Lab) -> Result<Process> {
    Command::new("cp").arg("-r").arg(hosts::release_dir()?.join("site")).arg(lab.path("site")).run()?;
    let server =
        lab.command("python3").words("-m http.server 80 --directory").arg(lab.path("site")).start()?;
    eventually(60, || lab.command("curl").words("--silent --fail --noproxy *").arg(SITE).run())?;
    Ok(server)
}

/// Runs the installation guide's commands for an APT repository on each host.
fn install_from_site(hosts: &[Host]) -> Result<()> {
    let guide = fs::read_to_string(workspace_root().join("docs/guides/installation.md"))?;
    let mut blocks = guide.split("```").filter_map(|block| block.strip_prefix("sh\n"));
    let commands =
        blocks.find(|block| block.contains("$SITE")).context("the guide has no commands for a site")?;
    for host in hosts {
        for command in commands.lines() {
            type_in(host, command, "")?;
        }
    }
    Ok(())
}

/// Runs `command` on a terminal, gives `answer` to its question, and returns what it has printed.
fn type_in(host: &Host, command: &str, answer: &str) -> Result<String> {
    // `script` provides a terminal, without which blockctl neither asks nor prints the invitation.
    let mut shell = host.shell(&format!("echo {answer} | SITE={SITE} script -qec \"$0\" /dev/null"));
    shell.arg(command).run().with_context(|| format!("on {}", host.name()))
}

/// Runs the `blockctl` commands of the README's section "Install", and returns what they have printed. A command runs
/// on the host of its prompt, or on all hosts if its comment says so.
fn follow_readme(hosts: &[Host]) -> Result<String> {
    let readme = fs::read_to_string(workspace_root().join("README.md"))?;
    let section = readme.split("\n## ").find(|section| section.starts_with("Install\n"));
    let lines = section.context("the README has no section `Install`")?.lines();
    let mut printed = String::new();
    for line in lines.map(str::trim).filter(|line| line.starts_with("node") && line.contains("# blockctl ")) {
        let (prompt, command) = line.split_once("# ").context("the line has no prompt")?;
        let is_for_all = command.contains("# on each host");
        let chosen = Vec::from_iter(hosts.iter().filter(|host| is_for_all || host.name() == prompt));
        ensure!(!chosen.is_empty(), "this test has no host for `{line}`");
        for host in chosen {
            let drive = host.drives()[0];
            let mut command = command.replace("10.0.0.", "10.77.0.").replace("/dev/nvme0n1", drive);
            if command.contains("TOKEN") {
                command = command.replace("TOKEN", word_with(&printed, "blockd1-")?);
            }
            let answer = if command.contains("drive add") { drive } else { "" };
            printed += &type_in(host, &command, answer)?;
        }
    }
    Ok(printed)
}

fn word_with<'a>(text: &'a str, part: &str) -> Result<&'a str> {
    let word = text.split_whitespace().find(|word| word.contains(part));
    word.with_context(|| format!("expected `{part}` in:\n{text}"))
}

/// A cited guide exists on the host and in its dashboard, where the manual's scripts work under their security policy.
fn read_manual(browser: &Browser, host: &Host) -> Result<()> {
    let citation = "docs/guides/upgrade.md";
    host.sh(&format!("test -s /usr/share/doc/blockd/{citation}"))?;
    browser.open(&format!("https://{}:7443/{citation}", host.address()))?;
    browser.wait_for("//nav//a[contains(@class, 'active')][contains(@href, 'upgrade.html')]")?;
    browser.click("//button[@id='mdbook-search-toggle']")?;
    browser.fill("//input[@type='search']", "rewind")?;
    browser.wait_for("//ul[@id='mdbook-searchresults']/li")?;
    let mut errors = browser.console_errors()?;
    errors.retain(|entry| entry["source"] != "network");
    ensure!(errors.is_empty(), "{errors:?}");
    Ok(())
}

#[test]
#[ignore = "needs a release"]
fn the_files_pass_the_checks_in_the_notes_and_fit_together() -> Result<()> {
    let files = hosts::release_dir()?.join("files");
    let home = tempfile::tempdir()?;
    let sh = |script: &str| {
        let mut shell = Command::new("sh");
        shell.env("GNUPGHOME", home.path()).env("ANSIBLE_HOME", home.path()).env("LC_ALL", "C.UTF-8");
        shell.current_dir(&files).stdin(Stdio::null()).args(["-ec", script]).run()
    };
    let checked = sh(&commands_in_notes("sha256sum")?)?;
    for name in sh("ls")?.lines().filter(|name| !name.starts_with("SHA256SUMS")) {
        ensure!(checked.contains(&format!("{name}: OK")), "{name} has no checksum");
    }

    for package in ["blockd_*_amd64", "blockd-pve_*_all", "blockd-share_*_amd64", "blockd-files_*_amd64"] {
        sh(&format!("dpkg-deb --info {package}.deb"))?;
    }

    sh(&format!("cmp blockd-csi-{VERSION}.tgz ../site/charts/blockd-csi-{VERSION}.tgz"))?;
    let galaxy = hosts::ansible_program("ansible-galaxy")?;
    sh(&format!("{} collection install --offline blockd-cluster-{VERSION}.tar.gz", galaxy.display()))?;

    let libraries = components(&files.join(format!("blockd_{VERSION}.cdx.json")))?;
    ensure!(libraries.contains("openraft") && !libraries.contains("proptest"), "{libraries:?}");
    let packages = components(&files.join(format!("blockd-csi_{VERSION}_amd64.cdx.json")))?;
    ensure!(packages.contains("xfsprogs"), "{packages:?}");
    Ok(())
}

#[test]
#[ignore = "needs a release"]
fn the_plain_archive_runs_the_demo_without_root() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut copy = Command::new("sh");
    copy.args(["-ec", r#"cp "$0"/files/blockd_*_amd64.tar.gz "$1"; chown -R nobody "$1""#]);
    copy.arg(hosts::release_dir()?).arg(dir.path()).run()?;

    let mut shell = Command::new("setpriv");
    shell.current_dir(&dir).env_clear().env("PATH", "/usr/bin:/bin").env("TMPDIR", dir.path());
    shell.stdin(Stdio::null()).words("--reuid=nobody --regid=nogroup --clear-groups sh -ec");
    let printed = shell.arg(commands_in_notes("blockctl demo")?).run()?;
    ensure!(printed.contains("Stopped the cluster and removed its files"), "{printed}");

    let unpacked = dir.path().join(format!("blockd-{}", VERSION.replace('-', "~")));
    let readme = fs::read_to_string(unpacked.join("README"))?;
    let files = Vec::from_iter(
        readme.split_whitespace().filter(|word| word.starts_with("./") || word.starts_with("docs/")),
    );
    ensure!(files.contains(&"./blockctl"), "the README does not name the program:\n{readme}");
    for file in files {
        ensure!(unpacked.join(file).is_file(), "the README names {file}, which is not in the archive");
    }
    Ok(())
}

/// This test has no Kubernetes. It shows only that the release has everything that the guide's command needs.
#[test]
#[ignore = "needs a release"]
fn the_guide_installs_the_driver_from_the_chart_and_the_image_of_the_release() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let release = hosts::release_dir()?;
    let sh = |script: &str| {
        let mut shell = Command::new("sh");
        shell.current_dir(&dir).stdin(Stdio::null()).args(["-ec", script]).arg(&release).run()
    };
    sh(r#"cp "$0"/files/blockd-csi-*.tgz .; tar -xf "$0"/files/blockd-csi_*_amd64.tar"#)?;
    let manifest: Value = serde_json::from_str(&sh("cat manifest.json")?)?;

    let guide = fs::read_to_string(workspace_root().join("docs/guides/kubernetes.md"))?;
    let install = guide.lines().find(|line| line.starts_with("helm install "));
    let install = install.context("the guide has no `helm install`")?;
    sh("echo 'credential: {existingSecret: blockd-credential}' > blockd-credential.yaml")?;
    let objects = sh(&install.replace("helm install", "helm template"))?;
    ensure!(
        objects.contains(manifest.string("0/RepoTags/0")?),
        "the chart uses another image than {manifest}"
    );

    sh("mkdir root; tar -xf debian.tar -C root; tar -xf driver.tar -C root")?;
    for program in ["blockd-csi", "blockd-map"] {
        let version = sh(&format!("chroot root /usr/bin/{program} --version"))?;
        ensure!(version.contains(VERSION), "the image has {version}");
    }
    Ok(())
}

/// Returns the block of shell commands in the release notes that contains `text`.
fn commands_in_notes(text: &str) -> Result<String> {
    let notes = fs::read_to_string(hosts::release_dir()?.join("files/NOTES.md"))?;
    let mut blocks = notes.split("```").filter_map(|block| block.strip_prefix("sh\n"));
    let commands = blocks.find(|block| block.contains(text));
    commands.map(String::from).with_context(|| format!("the notes have no commands with `{text}`"))
}

/// Returns the names in a bill of materials.
fn components(file: &Path) -> Result<BTreeSet<String>> {
    let document: Value = serde_json::from_slice(&fs::read(file)?)?;
    Ok(BTreeSet::from_iter(document.strings("components", "name")?))
}
