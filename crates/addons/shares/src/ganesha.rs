//! The versions, the configuration and the command line of nfs-ganesha.

use crate::error::{Error, run};
use crate::filesystem::{Layout, RESERVE_ID, convert_records};
use crate::gate::Client;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};

const PROGRAM: &str = "ganesha.nfsd";
const PACKAGES: &str = "nfs-ganesha nfs-ganesha-vfs";

/// The directory for the configuration, which is private to the server's mount namespace.
pub(crate) const RUN_DIR: &str = "/run";

/// Where nfs-ganesha listens, in its own network namespace.
pub(crate) const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 2049);

/// How long a silent client keeps its locks. Linux renews its lease after two thirds of this time.
pub(crate) const LEASE_SECS: u32 = 30;
/// How long a new server waits for clients to reclaim their locks, unless all have done so earlier. An idle client
/// notices the new server within its lease, and the gate is closed for the first four seconds.
const GRACE_SECS: u32 = 40;

/// Returns the major version of nfs-ganesha. Fails unless it is installed, in a version without a known fault.
pub(crate) fn check_installed() -> Result<u32, Error> {
    check_version(&run(Command::new(PROGRAM).arg("-v"), PACKAGES)?)
}

fn check_version(banner: &str) -> Result<u32, Error> {
    let version = banner.lines().find_map(|line| line.strip_prefix("NFS-Ganesha Release = V"));
    match version.map(str::trim) {
        None => Err(Error::Host(format!("`{PROGRAM} -v` shows no version. Run `apt install {PACKAGES}`"))),
        Some("6.5") => Err(Error::Host(format!(
            "nfs-ganesha 6.5 gives an I/O error to applications that wait for a lock. Enable Debian's backports, and \
             run `apt install -t trixie-backports {PACKAGES}`"
        ))),
        Some(version) => Ok(version.split('.').next().and_then(|major| major.parse().ok()).unwrap_or(0)),
    }
}

/// Starts nfs-ganesha in the namespaces of the calling thread. It is killed when that thread ends.
pub(crate) fn spawn(identity: &str, layout: &Layout) -> Result<Child, Error> {
    let run_dir = Path::new(RUN_DIR);
    let config = run_dir.join("ganesha.conf");
    let major_version = check_installed()?;
    convert_records(&layout.recovery, major_version);
    let text = configuration(identity, layout, major_version);
    fs::write(&config, text).map_err(Error::host("configure nfs-ganesha"))?;
    let mut command = Command::new("setpriv");
    command.arg("--clear-groups").arg(format!("--regid={RESERVE_ID}"));
    command.args(["--pdeathsig", "KILL", PROGRAM, "-F", "-L", "STDERR"]);
    command.arg("-E").arg(layout.epoch.to_string());
    command.arg("-f").arg(config);
    command.arg("-p").arg(run_dir.join("ganesha.pid"));
    command.stdin(Stdio::null()).spawn().map_err(Error::host("run setpriv"))
}

/// Returns whether nfs-ganesha accepts connections. The calling thread must be in its network namespace.
///
/// # Errors
///
/// Fails if it does so without the export at `root`. It would then tell its clients that their files are gone.
pub(crate) fn is_ready(ganesha: &Child, root: &Path) -> Result<bool, Error> {
    if TcpStream::connect(ADDRESS).is_err() {
        return Ok(false);
    }
    // nfs-ganesha loads its exports before it listens, and keeps each exported file system open in order to resolve
    // file handles. Version 4.3 has no option that makes a failed export fatal.
    let descriptors = fs::read_dir(format!("/proc/{}/fd", ganesha.id()));
    let descriptors = descriptors.map_err(Error::host("inspect nfs-ganesha"))?;
    let mut open_files = descriptors.flatten().filter_map(|entry| fs::read_link(entry.path()).ok());
    if open_files.any(|path| path.starts_with(root)) {
        return Ok(true);
    }
    Err(Error::Host(format!(
        "nfs-ganesha has not exported the file system. Its messages are in this host's log. If it lacks its VFS \
         module, run `apt install {PACKAGES}`"
    )))
}

/// Returns the configuration file. Nothing that a client can see in it depends on the host.
///
/// Only NFS 4.1 is served, because nfs-ganesha 4.3 returns wrong data over 4.2. The scope and the owner default to the
/// host's name, and a client that sees them change gives up its locks.
fn configuration(identity: &str, layout: &Layout, major_version: u32) -> String {
    // Later versions would exit in a container that lacks `CAP_SYS_RESOURCE`. The daemon warns of that by itself.
    let flusher = if major_version >= 6 { "Allow_Set_Io_Flusher_Fail = true;" } else { "" };
    let port = ADDRESS.port();
    let recovery = layout.recovery.display();
    let files = layout.files.display();
    let authenticated = Client::Authenticated.address();
    let reader = Client::Reader.address();
    let anonymous = Client::Anonymous.address();
    let anonymous_root = Client::AnonymousRoot.address();
    format!(
        r#"NFS_CORE_PARAM {{
    Protocols = 4;
    NFS_Port = {port};
    Enable_NLM = false;
    Enable_RQUOTA = false;
    Enable_UDP = false;
    Clustered = false;
    {flusher}
}}
LOG {{
    COMPONENTS {{ DBUS = FATAL; NFS_CB = FATAL; }}
}}
NFS_KRB5 {{
    Active_krb5 = false;
}}
NFSv4 {{
    Minor_Versions = 1;
    Lease_Lifetime = {LEASE_SECS};
    Grace_Period = {GRACE_SECS};
    RecoveryBackend = fs;
    RecoveryRoot = "{recovery}";
    Only_Numeric_Owners = true;
    Server_Scope = "{identity}";
    Server_Owner = "{identity}";
}}
EXPORT {{
    Export_Id = 1;
    Filesystem_Id = 1.1;
    Path = "{files}";
    Pseudo = /;
    Protocols = 4;
    SecType = sys;
    Access_Type = None;
    FSAL {{ Name = VFS; }}
    CLIENT {{ Clients = {authenticated}; Protocols = 4; Access_Type = RW; Squash = no_root_squash; }}
    CLIENT {{ Clients = {reader}; Protocols = 4; Access_Type = RO; Squash = no_root_squash; }}
    CLIENT {{ Clients = {anonymous}; Protocols = 4; Access_Type = RW; Squash = root_squash; }}
    CLIENT {{ Clients = {anonymous_root}; Protocols = 4; Access_Type = RW; Squash = no_root_squash; }}
    Anonymous_Uid = 65534;
    Anonymous_Gid = 65534;
}}
"#
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_with_a_known_fault_is_refused_with_the_remedy() {
        assert_eq!(check_version("NFS-Ganesha Release = V4.3\n"), Ok(4));
        let refusal = check_version("NFS-Ganesha Release = V6.5\n").unwrap_err().to_string();
        assert!(refusal.contains("apt install -t trixie-backports nfs-ganesha"), "{refusal}");
        assert!(check_version("Usage: ...").is_err());
    }
}
