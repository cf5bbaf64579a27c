//! An image cannot make its import reach other parts of the host.

use anyhow::{Result, ensure};
use e2e::{Cluster, Host, Outcome, Run, prerequisites};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{CWD, FileType, Mode, OFlags, inotify, mknodat, open};
use std::fs;
use std::io::Read;
use std::os::unix::fs::symlink;
use std::process::Stdio;

fn start() -> Result<Option<Cluster>> {
    if !prerequisites::available(&["bwrap", "qemu-img", "qemu-io"])? {
        return Ok(None);
    }
    Host::shared()?.cluster(1).start().map(Some)
}

fn qemu_img(cluster: &Cluster, arguments: &str) -> Result<()> {
    cluster.program("qemu-img").words(arguments).run().map(drop)
}

/// Writes the VMDK `name`, whose only extent is the file `extent`.
fn write_vmdk(cluster: &Cluster, name: &str, extent: &str) -> Result<()> {
    let header =
        "# Disk DescriptorFile\nversion=1\nCID=fffffffe\nparentCID=ffffffff\ncreateType=\"monolithicFlat\"";
    Ok(fs::write(cluster.path(name), format!("{header}\nRW 2048 FLAT \"{extent}\" 0\n"))?)
}

fn refused(cluster: &Cluster, source: &str, code: &str) -> Result<Outcome> {
    cluster.refused(&format!("volume import {source} refused"), code)
}

#[test]
fn an_image_cannot_make_the_import_open_a_fifo_or_a_device() -> Result<()> {
    let Some(cluster) = start()? else { return Ok(()) };
    let fifo = cluster.path("fifo");
    mknodat(CWD, &fifo, FileType::Fifo, Mode::RWXU, 0)?;
    let watcher = inotify::init(inotify::CreateFlags::CLOEXEC)?;
    inotify::add_watch(&watcher, &fifo, inotify::WatchFlags::OPEN)?;
    let was_opened =
        || poll(&mut [PollFd::new(&watcher, PollFlags::IN)], Some(&Timespec::default())).map(|n| n > 0);

    write_vmdk(&cluster, "extent", &fifo.to_string_lossy())?;
    write_vmdk(&cluster, "device", "/dev/null")?;
    qemu_img(&cluster, "create -f qcow2 -u -F raw -b fifo backing 1M")?;
    qemu_img(&cluster, "create -f qcow2 -u -F vmdk -b extent indirect 1M")?;
    qemu_img(&cluster, "create -f qcow2 -o data_file=data external 1M")?;
    fs::remove_file(cluster.path("data"))?;
    symlink("fifo", cluster.path("data"))?;
    for image in ["extent", "device", "backing", "indirect", "external"] {
        refused(&cluster, image, "E2421")?;
        refused(&cluster, &format!("{image} --allow-backing-files"), "E2420")?
            .mentions(&["not a regular file"])?;
    }
    ensure!(!was_opened()?, "an import has opened the FIFO");

    open(&fifo, OFlags::RDONLY | OFlags::NONBLOCK, Mode::empty())?;
    ensure!(was_opened()?, "the test cannot notice that the FIFO is opened");
    cluster.destroy()
}

#[test]
fn backing_files_are_followed_through_links_but_not_in_a_loop_or_to_a_server() -> Result<()> {
    let Some(cluster) = start()? else { return Ok(()) };
    fs::create_dir_all(cluster.path("store/guest"))?;
    symlink("store/guest", cluster.path("link"))?;
    qemu_img(&cluster, "create -f vmdk -o subformat=monolithicFlat store/base 1M")?;
    qemu_img(&cluster, "create -f qcow2 -F vmdk -b ../base link/middle")?;
    qemu_img(&cluster, "create -f qcow2 -F qcow2 -b link/middle top")?;
    cluster.ctl("volume import top top --allow-backing-files")?;

    qemu_img(&cluster, "create -f qcow2 -u -F qcow2 -b ./loop loop 1M")?;
    refused(&cluster, "loop --allow-backing-files", "E2420")?.mentions(&["form a loop"])?;
    qemu_img(&cluster, &format!("create -f qcow2 -u -F raw -b {} remote 1M", cluster.uri("n1", "top")))?;
    refused(&cluster, "remote --allow-backing-files", "E2420")?.mentions(&["refers to the file"])?;
    cluster.destroy()
}

#[test]
fn an_image_is_not_read_without_a_sandbox_or_while_a_guest_has_it_open() -> Result<()> {
    let Some(cluster) = start()? else { return Ok(()) };
    qemu_img(&cluster, "create -f qcow2 image 1M")?;
    fs::create_dir(cluster.path("bin"))?;
    symlink("/bin/true", cluster.path("bin/qemu-img"))?;
    let import = || cluster.command("volume import image refused").env("PATH", cluster.path("bin")).outcome();
    import()?.error_code("E2420")?.mentions(&["bwrap is not installed", "apt-get install"])?;
    symlink("/bin/false", cluster.path("bin/bwrap"))?;
    symlink("/bin/true", cluster.path("bin/setpriv"))?;
    import()?.error_code("E2420")?.mentions(&["in a sandbox", "allow user namespaces"])?;

    // qemu-io prints its prompt when it has locked the image, and exits at the end of its input.
    let mut guest =
        cluster.program("qemu-io").arg("image").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    guest.stdout.as_mut().expect("it is piped").read_exact(&mut [0])?;
    let outcome = refused(&cluster, "image", "E2420");
    guest.wait()?;
    outcome?.mentions(&["lock"])?;
    cluster.destroy()
}

#[test]
fn an_image_cannot_write_control_characters_to_the_terminal() -> Result<()> {
    let Some(cluster) = start()? else { return Ok(()) };
    write_vmdk(&cluster, "missing", "\x1b[2Jmissing")?;
    // QEMU itself quotes the name of this backing file, which is not a qcow2 image.
    fs::write(cluster.path("\x1b[2Jbase"), [0; 512])?;
    qemu_img(&cluster, "create -f qcow2 -u -F qcow2 -b \x1b[2Jbase overlay 1M")?;
    for source in ["missing", "missing --allow-backing-files", "overlay", "overlay --allow-backing-files"] {
        let outcome = refused(&cluster, source, "E242")?.mentions(&["\\u{1b}[2J"])?;
        ensure!(!outcome.stderr.contains('\x1b'), "{:?}", outcome.stderr);
    }
    cluster.destroy()
}

#[test]
fn a_header_that_a_guest_wrote_into_a_backing_file_selects_no_format() -> Result<()> {
    let Some(cluster) = start()? else { return Ok(()) };
    qemu_img(&cluster, "create -f qcow2 inner 1M")?;
    qemu_img(&cluster, "convert -f raw -O vpc -o subformat=fixed,force_size=on inner base")?;
    // QED records the format of a backing file only if it is raw.
    qemu_img(&cluster, "create -f qed -u -F vpc -b base overlay 1M")?;
    refused(&cluster, "overlay --allow-backing-files", "E2420")?.mentions(&["ends like a vhd"])?;
    cluster.destroy()
}
