//! `blockctl cluster init` and `cluster join`.

use super::{DATA_PORT, METAD_PORT, credential_of, withdraw};
use crate::host::installation::{Daemon, Installation};
use crate::host::network::{check_local, route_to};
use crate::local;
use crate::prelude::*;
use client::control::{DEFAULT_TIMEOUT, LocalRpc, call_local};
use grpc::pki::{Credential, Token};
use os::Address;
use proto::limits::NAME_MAX;
use std::net::{IpAddr, SocketAddr};

/// How long a daemon may take to start, and the node to come up.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long metad may take to create or join a cluster.
const ENROLL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the leader may take to make a new metad a voter.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The interval at which a wait is reported.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

const ADD_DRIVES: &str =
    "Add this host's drives:\n\n    blockctl drive list --available\n    blockctl drive add PATH";

/// Create a cluster on this host, and print the command that adds the next one.
///
/// The command writes /etc/blockd/metad.toml and blockd.toml, starts both services, and waits until the host is up.
/// If it fails, correct the cause and run it again.
///
/// With `--endpoint SOCKET`, it only creates the cluster in the running metadata server that has this socket.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "cluster init --address 10.0.0.1",
    "cluster init --address node01.example.org --storage-address fd00:5::1 --name lab",
))]
pub struct Init {
    /// IP address or name at which the other hosts reach this one. The default port is 7400.
    #[arg(long, value_name = "HOST", value_parser = metad_address)]
    address: Option<Address>,
    /// Name of the cluster.
    #[arg(long, value_name = "CLUSTER", default_value = "blockd", value_parser = name)]
    name: String,
    #[command(flatten)]
    node: NodeOptions,
}

/// Add this host to a cluster.
///
/// The command writes /etc/blockd/metad.toml and blockd.toml, starts both services, and waits until the host is up.
/// If it fails, correct the cause and run it again with the same token.
///
/// With `--endpoint SOCKET`, it only enrolls the running metadata server that has this socket.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "cluster join $TOKEN",
    "cluster join - --address 10.0.0.2 --storage-address 10.5.0.2 --zone rack2",
    "cluster join $TOKEN --witness",
))]
pub struct Join {
    /// Join token from `cluster init` or `host add`, or - to read it from standard input.
    token: String,
    /// IP address or name at which the other hosts reach this one. The default port is 7400 [default: the address
    /// from which this host reaches the cluster]
    #[arg(long, value_name = "HOST", value_parser = metad_address)]
    address: Option<Address>,
    /// Run only a metadata server. The host takes part in the quorum, but neither stores nor attaches volumes, and needs no
    /// access to the storage network.
    #[arg(long, conflicts_with_all = ["storage_address", "zone"])]
    witness: bool,
    #[command(flatten)]
    node: NodeOptions,
}

/// The options that both commands have.
#[derive(clap::Args, Debug)]
struct NodeOptions {
    /// This host's IP address or name on a separate network for volume data. The default port is 7420 [default: the
    /// host of --address, unless the other hosts are on another network]
    #[arg(long, value_name = "HOST", value_parser = |text: &str| Address::with_default_port(text, DATA_PORT))]
    storage_address: Option<Address>,
    /// Name of this host in the cluster [default: its short host name]
    #[arg(long = "host-name", value_name = "NAME", value_parser = name)]
    node_name: Option<String>,
    /// Failure domain that contains this host, such as a rack [default: none]
    #[arg(long, value_parser = name)]
    zone: Option<String>,
    #[command(flatten)]
    installation: Installation,
}

fn metad_address(text: &str) -> Result<Address, String> {
    Address::with_default_port(text, METAD_PORT)
}

fn name(text: &str) -> Result<String, String> {
    let is_valid = (1..=NAME_MAX).contains(&text.len())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    let expected = || format!("expected 1 to {NAME_MAX} ASCII letters, digits, '-', '_' or '.'");
    is_valid.then(|| text.to_owned()).ok_or_else(expected)
}

fn already_a_member(cause: impl AsRef<str>) -> Failure {
    Failure::new(ErrorCode::HOST_HAS_CLUSTER, "this host already belongs to a cluster")
        .cause(cause)
        .fix("check blockctl status; to start over, remove the host and run blockctl host reset")
}

impl Init {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let Init { address, name, node } = self;
        if context.names_cluster() {
            let change = context.local_change(&format!("create cluster {name}"))?;
            let request =
                v1::InitRequest { name: name.clone(), host_name: node.node_name.unwrap_or_default() };
            let created =
                change.send_local(&context.local_socket()?, ENROLL_TIMEOUT, request, LocalRpc::init).await?;
            let Some(created) = created else { return Ok(change.preview()) };
            let json = json!({"name": name, "cluster": hex::encode(created.cluster), "changed": true});
            return Ok(Output::new("cluster.init/1", json, format!("Created cluster {name}")));
        }
        let fix = "give the address at which the other hosts reach this one, such as --address 10.0.0.1";
        let address = address.ok_or_else(|| Failure::usage("--address is required", fix))?;
        let mut host = Host::examine(node)?;
        if host.metad_credential.is_none() && host.blockd_credential.is_some() {
            return Err(already_a_member("its blockd is enrolled"));
        }
        host.check_address(&address)?;
        let storage = host.chosen_storage_address().unwrap_or_else(|| address.with_port(DATA_PORT));
        host.check_storage_address(&storage)?;
        if storage == address {
            return Err(Failure::usage(
                "--address and --storage-address need different ports",
                "omit the ports",
            ));
        }
        if let Some(preview) =
            context.preview(&format!("create cluster {name} on {} at {address}", host.name))
        {
            return Ok(preview);
        }

        let control = host.start_metad(&address).await?;
        if host.metad_credential.is_none() {
            let request = v1::InitRequest { name: name.clone(), host_name: host.name.clone() };
            call_local(&host.metad_socket(), ENROLL_TIMEOUT, request, LocalRpc::init).await?;
            host.changed = true;
        }
        let status = control.call(v1::StatusRequest {}, Rpc::status).await?;
        if status.name != name {
            return Err(already_a_member(format!("that cluster is named {}", status.name)));
        }
        host.start_node(&control, &storage).await?;

        let token = create_token(&control, false).await?;
        // A script would not show the link to anybody, and a repeated command must not bring a deleted user back.
        let is_first = host.metad_credential.is_none() && context.format == Format::Table;
        let login = crate::host::first_login::instructions(&control, is_first).await;
        let headline = if host.changed {
            format!("Created cluster {name}")
        } else {
            format!("Cluster {name} already exists")
        };
        let risk = text_if(
            status.nodes <= 1 && status.metads.len() <= 1,
            "Until a second host joins, this one has the only copy of the metadata and of each volume.\n\n",
        );
        let next = format!(
            "{risk}{ADD_DRIVES}\n\nAdd the next host by running this on it within an hour:\n\n    blockctl cluster join {token}\n\n\
             Each token admits one host. For each further host, get another with: blockctl host add\n\n\
             {login}"
        );
        let mut output = host.report("cluster.init/1", &headline, Some(&control), &next).await?;
        output.json.insert("token".into(), token.into());
        Ok(output)
    }
}

impl Join {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let Join { token, address, witness, node } = self;
        let token = read_token(&token)?;
        if context.names_cluster() {
            let change = context.local_change("enroll the metadata server")?;
            let request =
                v1::JoinRequest { token: token.to_string(), name: node.node_name.unwrap_or_default() };
            let joined =
                change.send_local(&context.local_socket()?, ENROLL_TIMEOUT, request, LocalRpc::join).await?;
            let Some(v1::JoinResponse { id, cluster }) = joined else { return Ok(change.preview()) };
            let json = json!({"metad": id, "cluster": hex::encode(cluster), "changed": true});
            return Ok(Output::new(
                "cluster.join/1",
                json,
                format!("Joined the cluster as metadata server {id}"),
            ));
        }
        if witness && token.node_only {
            return Err(Failure::usage("a storage-only token cannot add a witness", "blockctl host add"));
        }
        let mut host = Host::examine(node)?;
        // A member that has missed a rotation or a recovery also has another authority, but cannot reach its cluster.
        let is_member = host.reaches_its_cluster().await;
        if is_member && !trusts(host.metad_credential.as_ref(), &token) {
            return Err(already_a_member("the token is from another cluster"));
        }
        let (address, route) = host.check_join(&token, address)?;
        if let Some(preview) = context.preview(&format!("add {} at {address} to the cluster", host.name)) {
            return Ok(preview);
        }
        let was_configured = host.metad.is_configured() || host.blockd.is_configured();
        if token.node_only {
            let storage = host.chosen_storage_address().unwrap_or_else(|| address.with_port(DATA_PORT));
            let joined = host.start_node_only(&token, &storage).await;
            if joined.is_err() && !was_configured {
                withdraw(&host.blockd);
            }
            joined?;
            return host.report("cluster.join/1", host.join_headline(), None, ADD_DRIVES).await;
        }

        let control = host.start_metad(&address).await?;
        // The metad may have been stopped until now. A member's token may be used up.
        let is_member =
            is_member || (trusts(host.metad_credential.as_ref(), &token) && host.reaches_its_cluster().await);
        if !is_member {
            let request = v1::JoinRequest { token: token.to_string(), name: host.name.clone() };
            let joined = call_local(&host.metad_socket(), ENROLL_TIMEOUT, request, LocalRpc::join).await;
            if joined.is_err() && !was_configured {
                withdraw(&host.metad);
            }
            joined?;
            host.changed = true;
        }
        if !witness {
            let storage = host.find_storage_address(&control, &address, route).await?;
            host.start_node(&control, &storage).await?;
        }
        let next = if witness { "Check the cluster with: blockctl status" } else { ADD_DRIVES };
        host.report("cluster.join/1", host.join_headline(), Some(&control), next).await
    }
}

fn read_token(argument: &str) -> Result<Token> {
    let text = if argument == "-" { read_line("standard input")? } else { argument.to_owned() };
    let fix = "copy the whole output of blockctl host add from a host of the cluster";
    text.parse().map_err(|error: grpc::pki::Error| {
        Failure::new(ErrorCode::INVALID_JOIN_TOKEN, error.to_string()).with_exit(exit::USAGE).fix(fix)
    })
}

/// Returns whether the holder of `credential` trusts the authority that has issued `token`.
fn trusts(credential: Option<&Credential>, token: &Token) -> bool {
    credential
        .is_some_and(|credential| credential.authorities().iter().any(|a| a.fingerprint() == token.authority))
}

async fn create_token(control: &Control, node_only: bool) -> Result<String> {
    Ok(control.call(v1::TokenRequest { ttl_ms: 0, node_only }, Rpc::token).await?.token)
}

/// Polls until `is_reached` returns true or `timeout` has passed, and returns which it was. A long wait is reported.
async fn wait_for(what: &str, timeout: Duration, mut is_reached: impl AsyncFnMut() -> bool) -> bool {
    let start = Instant::now();
    let mut report_at = REPORT_INTERVAL;
    while !is_reached().await {
        if start.elapsed() > timeout {
            return false;
        }
        if start.elapsed() > report_at {
            eprintln!("Waiting for {what}");
            report_at += 2 * REPORT_INTERVAL;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    true
}

/// This host, with the credentials that it had when the command started.
struct Host {
    name: String,
    zone: Option<String>,
    storage_address: Option<Address>,
    metad: Daemon,
    blockd: Daemon,
    metad_credential: Option<Credential>,
    blockd_credential: Option<Credential>,
    /// Whether the command has had anything to do so far.
    changed: bool,
}

impl Host {
    fn examine(options: NodeOptions) -> Result<Host> {
        let NodeOptions { storage_address, node_name, zone, installation } = options;
        let [metad, blockd] = installation.daemons()?;
        let metad_credential = credential_of(&metad)?;
        let blockd_credential = credential_of(&blockd)?;
        let configured = blockd.setting("name");
        if let (Some(old), Some(new), Some(_)) = (&configured, &node_name, &blockd_credential)
            && old != new
        {
            return Err(already_a_member(format!("its name there is {old}")));
        }
        let name = node_name.or(configured).or_else(os::host_name).unwrap_or_default();
        let name = self::name(&name)
            .map_err(|_| Failure::usage("the host name is not a valid name", "add --host-name"))?;
        Ok(Host {
            name,
            zone,
            storage_address,
            metad,
            blockd,
            metad_credential,
            blockd_credential,
            changed: false,
        })
    }

    fn metad_socket(&self) -> String {
        self.metad.admin_socket().display().to_string()
    }

    async fn reaches_its_cluster(&self) -> bool {
        let Ok(control) = Control::new(vec![self.metad_socket()], DEFAULT_TIMEOUT) else { return false };
        let may_work = self.metad_credential.is_some() && self.metad.is_running();
        may_work && control.call(v1::ListMetadsRequest {}, Rpc::list_metads).await.is_ok()
    }

    fn join_headline(&self) -> &'static str {
        if self.changed { "Joined the cluster" } else { "This host already belongs to the cluster" }
    }

    /// Returns the address of an enrolled metad, which only `cluster set-address` may change.
    fn enrolled_address(&self) -> Option<Address> {
        self.metad_credential.as_ref().and(self.metad.setting("address")?.parse().ok())
    }

    fn check_address(&self, address: &Address) -> Result<IpAddr> {
        if let Some(old) = self.enrolled_address().filter(|old| old != address) {
            return Err(already_a_member(format!("its address there is {old}")));
        }
        check_local("--address", address, self.metad.is_running())
    }

    /// Returns the storage address that the user has given, now or when the node was enrolled.
    fn chosen_storage_address(&self) -> Option<Address> {
        let enrolled =
            || self.blockd_credential.as_ref().and(self.blockd.setting("data_address")?.parse().ok());
        self.storage_address.clone().or_else(enrolled)
    }

    fn check_storage_address(&self, address: &Address) -> Result<()> {
        check_local("--storage-address", address, self.blockd.is_running()).map(drop)
    }

    /// Checks that this host can join with `token`. Returns its address, and the one from which it reaches the cluster.
    fn check_join(&self, token: &Token, address: Option<Address>) -> Result<(Address, IpAddr)> {
        let route = route_to(&token.metads).map_err(|cause| {
            Failure::new(ErrorCode::HOSTS_UNREACHABLE, "cannot reach the cluster that issued the token")
                .cause(cause)
                .fix("check the network and the firewall, and that the metadata server runs on those hosts")
        })?;
        // A host whose metad has lost its state keeps its address.
        let was_member = self.metad_credential.is_some() || self.blockd_credential.is_some();
        let address = address.or_else(|| self.metad.setting("address").filter(|_| was_member)?.parse().ok());
        let address = address.unwrap_or_else(|| SocketAddr::new(route, METAD_PORT).into());
        let local = match token.node_only {
            true => check_local("--address", &address.with_port(DATA_PORT), true)?,
            false => self.check_address(&address)?,
        };
        if local.is_loopback() && !route.is_loopback() {
            return Err(Failure::new(
                ErrorCode::UNUSABLE_ADDRESS,
                format!("cannot use {address} as --address"),
            )
            .cause("other hosts cannot connect to a loopback address")
            .fix(format!("omit the option, which selects {route}")));
        }
        self.chosen_storage_address().map_or(Ok(()), |storage| self.check_storage_address(&storage))?;
        Ok((address, route))
    }

    /// Chooses the storage address, and checks that the other nodes can be reached. A node that cannot reach them would
    /// be marked down, and in a cluster of two it would take the other one with it.
    async fn find_storage_address(
        &self,
        control: &Control,
        address: &Address,
        route: IpAddr,
    ) -> Result<Address> {
        let nodes = control.call(v1::ListNodesRequest {}, Rpc::list_nodes).await?.nodes;
        let others = nodes.into_iter().filter(|node| node.up && node.name != self.name);
        let peers: Vec<String> = others.map(|node| node.data_address).collect();
        let local = if peers.is_empty() { Ok(route) } else { route_to(&peers) };
        let local = local.map_err(|cause| {
            Failure::new(ErrorCode::HOSTS_UNREACHABLE, "cannot reach any other host on the storage network")
                .cause(cause)
                .fix("connect this host to that network and run the command again, or add --witness")
        })?;
        let default = if local == route {
            address.with_port(DATA_PORT)
        } else {
            SocketAddr::new(local, DATA_PORT).into()
        };
        let storage = self.chosen_storage_address().unwrap_or(default);
        self.check_storage_address(&storage).map(|()| storage)
    }

    /// Configures and starts metad, and returns a client for its socket.
    async fn start_metad(&mut self, address: &Address) -> Result<Control> {
        let reconfigured = self.metad.configure(&[("address", address.to_string())])?;
        self.changed |= reconfigured || !self.metad.is_running();
        self.metad.start(reconfigured)?;
        let socket = self.metad_socket();
        let responds = async || {
            let info =
                call_local(&socket, REPORT_INTERVAL, v1::MetadRequest::default(), LocalRpc::metad).await;
            // Without systemd, a process with the previous address may still be running.
            info.is_ok_and(|info| !reconfigured || info.address == address.to_string())
        };
        if !wait_for("the metadata server to start", START_TIMEOUT, responds).await {
            return Err(self.metad.failure(format!("the metadata server does not respond at {socket}")));
        }
        Ok(Control::new(vec![socket], DEFAULT_TIMEOUT)?)
    }

    fn configure_blockd(&mut self, storage: &Address) -> Result<bool> {
        let mut settings = vec![("name", self.name.clone()), ("data_address", storage.to_string())];
        settings.extend(self.zone.clone().map(|zone| ("zone", zone)));
        let reconfigured = self.blockd.configure(&settings)?;
        self.changed |= reconfigured;
        Ok(reconfigured)
    }

    /// Configures, enrolls and starts blockd, and waits until the node is up.
    async fn start_node(&mut self, control: &Control, storage: &Address) -> Result<()> {
        let node = self.name.clone();
        let is_up = async || {
            let shown = control.call(v1::ShowNodeRequest { node: node.clone() }, Rpc::show_node).await;
            shown.is_ok_and(|shown| shown.up && shown.data_address == storage.to_string())
        };
        let reconfigured = self.configure_blockd(storage)?;
        let works =
            !reconfigured && self.blockd_credential.is_some() && self.blockd.is_running() && is_up().await;
        if !works {
            self.start_blockd(&create_token(control, true).await?, reconfigured).await?;
        }
        if wait_for(&format!("host {node} to come up"), START_TIMEOUT, is_up).await {
            return Ok(());
        }
        let cause = format!("the other hosts must be able to connect to {storage}");
        Err(self.blockd.failure(format!("host {node} has joined, but is not up")).cause(cause))
    }

    /// Like [`Host::start_node`] for a host that may not query the cluster.
    async fn start_node_only(&mut self, token: &Token, storage: &Address) -> Result<()> {
        self.check_storage_address(storage)?;
        let reconfigured = self.configure_blockd(storage)?;
        let socket = self.blockd.admin_socket();
        let is_registered = async || {
            let Ok(status) = local::status(&socket).await else { return false };
            let reaches_peers = status.peers.is_empty() || status.peers.iter().any(|peer| peer.connected);
            !status.metad.is_empty() && status.metad_ago_ms < 2_000 && reaches_peers
        };
        if reconfigured || !trusts(self.blockd_credential.as_ref(), token) || !is_registered().await {
            self.start_blockd(&token.to_string(), reconfigured).await?;
        }
        if wait_for("blockd to reach the other hosts", START_TIMEOUT, is_registered).await {
            return Ok(());
        }
        Err(self
            .blockd
            .failure(format!("host {} has joined, but reaches no other host from {storage}", self.name)))
    }

    async fn start_blockd(&mut self, token: &str, reconfigured: bool) -> Result<()> {
        self.changed = true;
        self.blockd.write_token(token)?;
        self.blockd.start(reconfigured)?;
        let file = self.blockd.token_file();
        if wait_for("blockd to enroll", START_TIMEOUT, async || !file.exists()).await {
            return Ok(());
        }
        Err(self.blockd.failure("blockd has not enrolled".into()))
    }

    /// Describes the host's place in the cluster, once the leader has decided whether its metad votes.
    async fn report(
        &self,
        schema: &str,
        headline: &str,
        control: Option<&Control>,
        next: &str,
    ) -> Result<Output> {
        let address = self.metad.setting("address");
        let storage = self.blockd.setting("data_address");
        let mut json = json!({"changed": self.changed, "node": self.name, "address": address, "storage_address": storage});
        let mut cluster = String::new();
        let mut metad = String::new();
        if let Some(control) = control {
            let (role, settled) = metad_role(control, address.as_deref().unwrap_or_default()).await;
            let status = control.call(v1::StatusRequest {}, Rpc::status).await?;
            let id = hex::encode(&status.cluster);
            cluster = format!("{} ({id})", status.name);
            let warning = if settled {
                ""
            } else {
                "; it should be active, so check that the other hosts can connect to it"
            };
            metad = format!("{} ({role}{warning})", address.unwrap_or_default());
            for (key, value) in [("name", status.name), ("cluster", id), ("role", role.into())] {
                json[key] = Value::from(value);
            }
        }
        let storage = storage.unwrap_or_default();
        let properties = [
            ("Cluster", cluster),
            ("Host", self.name.clone()),
            ("Metadata server", metad),
            ("Storage address", storage),
        ];
        Ok(Output::new(schema, json, format!("{headline}\n{}\n\n{next}", details(&properties))))
    }
}

/// Returns the role of the metad at `address`, and false if it is a standby although the cluster lacks voters.
async fn metad_role(control: &Control, address: &str) -> (&'static str, bool) {
    let mut is_voter = false;
    let is_settled = async || {
        let Ok(listed) = control.call(v1::ListMetadsRequest {}, Rpc::list_metads).await else { return false };
        let voters: Vec<_> = listed.metads.iter().filter(|metad| metad.voter).collect();
        is_voter = voters.iter().any(|metad| metad.address == address);
        is_voter || voters.len() >= grpc::voters_for(listed.metads.len())
    };
    let settled = wait_for("the metadata server to become active", PROMOTION_TIMEOUT, is_settled).await;
    (if is_voter { "active" } else { "spare" }, settled)
}
