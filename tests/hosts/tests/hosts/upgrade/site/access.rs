//! Users with a certificate, a password or a token, and what each of them may and may not do.

use super::{ctl, has_all_fields};
use anyhow::{Context, Result, ensure};
use e2e::{Json, Outcome, Run};
use hosts::{Host, Lab};
use serde_json::{Value, json};

const PASSWORD: &str = "correct horse battery";
const DENIED: Option<&str> = Some("E2101");
const HIDDEN: Option<&str> = Some("E1007");
const OVER_QUOTA: Option<&str> = Some("E2705");

/// The user, a command, and its error code.
const COMMANDS: [(&str, &str, Option<&str>); 12] = [
    ("vic", "volume show shop-disk-0", None),
    ("vic", "--dry-run volume create new --size 4MiB", DENIED),
    ("olga", "--dry-run volume create lab/new --size 4MiB", None),
    ("olga", "--dry-run snapshot create lab/data@new", None),
    ("olga", "--dry-run volume create lab/new --size 1GiB", OVER_QUOTA),
    ("olga", "--dry-run volume create new --size 4MiB", DENIED),
    ("olga", "--dry-run volume delete lab/wal --now --with-snapshots", DENIED),
    ("olga", "volume show shop-disk-0", DENIED),
    ("olga", "user list", DENIED),
    ("driver", "--dry-run snapshot create pvc-1@new", None),
    ("driver", "--dry-run snapshot create vault@new", HIDDEN),
    ("driver", "--dry-run volume delete scratch", DENIED),
];

pub struct Users<'a> {
    lab: &'a Lab,
    /// The secret of a token with the role `viewer`.
    token: String,
    revoked_token: String,
    /// The lists of users, tokens and grants under the previous release.
    lists: Value,
}

/// The users' certificates are stored on `host`, so all checks must run there.
pub fn create<'a>(lab: &'a Lab, host: &Host) -> Result<Users<'a>> {
    host.sh("blockctl config set remote_nbd=on
        blockctl user create vic --role viewer --output /root/vic
        blockctl user create olga --role operator --project lab --output /root/olga
        blockctl user create driver --role provisioner --output /root/driver
        blockctl user create reader --role nbd --output /root/reader
        blockctl --config /root/driver/blockctl.toml volume create pvc-1 --size 4MiB
        blockctl volume grant lab/data reader --read-only")?;
    let token = host.sh("blockctl token create metrics")?;
    let revoked_token =
        host.sh("blockctl token create former --role admin; blockctl token revoke former >&2")?;

    let link = ctl(host, "user invite ann --role operator --project lab")?;
    let users = Users { lab, token, revoked_token, lists: Value::Null };
    let (_, invitation) = link.string("path")?.rsplit_once('=').context("the link has no secret")?;
    let login = json!({"name": "ann", "password": PASSWORD, "invitation": invitation});
    users.expect(host, 200, "/session/password", &["--json", &login.to_string()])?;
    Ok(Users { lists: lists(host)?, ..users })
}

impl Users<'_> {
    pub fn check(&self, host: &Host) -> Result<()> {
        let lists = lists(host)?;
        ensure!(has_all_fields(&lists, &self.lists), "the rights were {}, and are {lists}", self.lists);

        for (user, command, code) in COMMANDS {
            let outcome = host
                .shell(&format!("blockctl --config /root/{user}/blockctl.toml --yes {command}"))
                .outcome()?;
            match code {
                Some(code) => outcome.error_code(code)?,
                None => outcome.success()?,
            };
        }

        read_remotely(host, "lab/data@v1")?.success()?;
        read_remotely(host, "lab/wal@v1")?.exit_code(1)?.mentions(&["not granted"])?;
        self.check_http(host)
    }

    fn check_http(&self, host: &Host) -> Result<()> {
        let new_volume = |name: &str| json!({"name": name, "size_bytes": 4 << 20}).to_string();
        let create = "/volumes?dry_run=true";
        self.expect(host, 200, "/volumes", &["--oauth2-bearer", &self.token])?;
        self.expect(host, 403, create, &["--oauth2-bearer", &self.token, "--json", &new_volume("new")])?;
        self.expect(host, 401, "/volumes", &["--oauth2-bearer", &self.revoked_token])?;

        let jar = self.lab.path("cookies").display().to_string();
        let login = json!({"name": "ann", "password": PASSWORD}).to_string();
        self.expect(host, 200, "/session/password", &["--cookie-jar", &jar, "--json", &login])?;
        self.expect(host, 204, create, &["--cookie", &jar, "--json", &new_volume("lab/new")])?;
        self.expect(host, 403, create, &["--cookie", &jar, "--json", &new_volume("new")])
    }

    /// Sends a request with these options of curl, and checks the status of the response.
    fn expect(&self, host: &Host, status: u16, path: &str, options: &[&str]) -> Result<()> {
        let origin = format!("https://{}:7443", host.address());
        let mut curl = self.lab.command("curl");
        curl.words("--silent --show-error --insecure --noproxy * --max-time 60 --write-out %{http_code}");
        curl.args(["--header", &format!("Origin: {origin}"), &format!("{origin}/api/v1{path}")]);
        let response = curl.args(options).run()?;
        ensure!(
            response.ends_with(&status.to_string()),
            "{path} {options:?} did not get {status}: {response}"
        );
        Ok(())
    }
}

fn lists(host: &Host) -> Result<Value> {
    let mut lists =
        json!({"users": ctl(host, "user list")?["users"], "tokens": ctl(host, "token list")?["tokens"]});
    for volume in ["lab/data", "lab/wal", "pvc-1", "shop-disk-1", "vault"] {
        lists[volume] = ctl(host, &format!("volume show {volume}"))?.list("grants")?.into();
    }
    Ok(lists)
}

/// Reads a snapshot as the user `reader`, with NBD over TCP.
fn read_remotely(host: &Host, export: &str) -> Result<Outcome> {
    host.shell(&format!(
        "timeout 60 qemu-io -r -c 'read 0 4k' --object tls-creds-x509,id=tls,endpoint=client,dir=/root/reader \
            --image-opts driver=nbd,host={},port=10809,export={export},tls-creds=tls",
        host.address()
    ))
    .outcome()
}
