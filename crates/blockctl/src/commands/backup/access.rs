//! The options that select a repository, and that say how to reach one.

use crate::commands::{job, kit};
use crate::prelude::*;
pub use declarative::values::name;
use protection_rules::backups::share::SMB_SCHEME;
use repository::Repository;
use schema::rows::RepositoryConfig;

const KEY_VARIABLE: &str = "BLOCKD_REPOSITORY_KEY";

/// Parses bytes per second, such as `10MB/s` or `10MB`.
pub fn rate(text: &str) -> Result<u64, String> {
    values::size(text.strip_suffix("/s").unwrap_or(text))
}

/// Formats a limit in bytes per second. The result is empty if there is none.
pub fn rate_text(limit: Option<u64>) -> String {
    limit.map(|limit| format!("{}/s", format_size(limit))).unwrap_or_default()
}

/// Reads a text file.
pub fn read(path: &Path) -> Result<String> {
    std::fs::read_to_string(path).map_err(|error| Failure::io(path.display(), &error))
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Selects one of the cluster's repositories.
#[derive(clap::Args, Debug, Default)]
pub struct Choice {
    /// Name of the repository [default: the only one]
    #[arg(long, value_name = "NAME")]
    pub repository: Option<String>,
}

impl Choice {
    /// Returns the backups with this name in the repository, or all.
    pub async fn backups(&self, control: &Control, name: Option<&str>) -> Result<v1::Backups> {
        let request =
            v1::ListBackupsRequest { repository: self.repository.clone(), name: name.map(String::from) };
        Ok(control.call(request, Rpc::list_backups).await?)
    }

    /// Returns the name of the repository, which exists.
    pub async fn resolve(&self, control: &Control) -> Result<String> {
        Ok(self.backups(control, Some("")).await?.repository)
    }

    /// Has a daemon read the list of the backups again.
    pub async fn scan(&self, context: &Context) -> Result<()> {
        let change = context.change("refresh the list")?;
        let request =
            v1::NameRequest { name: self.resolve(change.control()).await?, request_id: request_id() };
        job::run(&change, "", request, Rpc::scan_repository).await.map(drop)
    }
}

/// How to reach a repository, apart from its URL.
#[derive(clap::Args, Debug)]
pub struct Access {
    /// Recovery kit with the repository's address, credentials and key. The repository is then read-only.
    #[arg(long, value_name = "FILE", conflicts_with = "key_file")]
    kit: Option<PathBuf>,
    /// File with the repository's key or passphrase [default: the value of `BLOCKD_REPOSITORY_KEY`]
    #[arg(long, value_name = "FILE", requires = "url")]
    key_file: Option<PathBuf>,
    /// File with the lines `username=...` and `password=...` for SMB, or `AWS_ACCESS_KEY_ID=...` and
    /// `AWS_SECRET_ACCESS_KEY=...` for S3 [default: a guest login for SMB, and those variables for S3]
    #[arg(long, value_name = "FILE", requires = "url")]
    credentials_file: Option<PathBuf>,
    /// URL of the S3 server [default: Amazon S3]
    #[arg(long, value_name = "URL", requires = "url")]
    s3_endpoint: Option<String>,
    /// S3 region [default: us-east-1]
    #[arg(long, value_name = "REGION", requires = "url")]
    s3_region: Option<String>,
    /// File with the certificate of the S3 server or of its authority, in PEM encoding.
    #[arg(long, value_name = "FILE", requires = "url")]
    ca_file: Option<PathBuf>,
    /// Allow an S3 server without TLS. The backups are encrypted in any case.
    #[arg(long, requires = "url")]
    allow_http: bool,
    /// Read a versioned bucket as of this local time, such as 2026-11-22T03:00, to undo later deletions and changes.
    #[arg(long, value_name = "TIME", requires = "url", value_parser = crate::values::date)]
    as_of: Option<u64>,
}

impl Access {
    /// Decrypts the recovery kit, if one was given.
    pub fn read_kit(&self) -> Result<Option<v1::KitContents>> {
        self.kit.as_deref().map(kit::read).transpose()
    }

    /// Returns the kit's repository with this name or URL, or its only one. The options replace the kit's settings,
    /// because a repository may have been moved or given new credentials after a disaster.
    pub fn load_from(
        &self,
        kit: &v1::KitContents,
        name: Option<&str>,
        url: Option<&str>,
    ) -> Result<v1::KitRepository> {
        let all = &kit.repositories;
        let by_name = all.iter().find(|entry| Some(&*entry.name) == name);
        let by_url = all.iter().find(|entry| entry.access.as_ref().map(|access| &*access.url) == url);
        let only = all.first().filter(|_| all.len() == 1 && (name.is_none() || url.is_some()));
        let Some(mut entry) = by_name.or(by_url).or(only).cloned() else {
            let names = Vec::from_iter(all.iter().map(|entry| &entry.name));
            let fix = format!("name one of its repositories: {}", list(&names));
            return Err(Failure::usage("the command selects no repository of the kit", fix));
        };
        let Some(url) = url else { return Ok(entry) };
        let saved = entry.access.take().unwrap_or_default();
        let mut access = v1::RepositoryAccess {
            url: url.into(),
            key: saved.key,
            as_of_ms: self.as_of,
            ..Default::default()
        };
        // An earlier state can never be taken over.
        if self.as_of.is_none() {
            access.recovered_from = saved.recovered_from.or_else(|| Some(kit.cluster.clone()));
        }
        let is_s3 = url.starts_with("s3://");
        // An S3 key must never be sent to a NAS as a password, nor the reverse.
        let stored = saved.credentials.filter(|_| saved.url.split(':').next() == url.split(':').next());
        access.credentials = match stored {
            Some(stored) if self.credentials_file.is_none() => Some(stored),
            _ => self.given_credentials(url)?,
        };
        if is_s3 {
            access.s3_endpoint = self.s3_endpoint.clone().or(saved.s3_endpoint);
            access.s3_region = self.s3_region.clone().or(saved.s3_region);
            access.ca_pem = self.ca_file.as_deref().map(read).transpose()?.or(saved.ca_pem);
            access.allow_http = self.allow_http || saved.allow_http;
        }
        entry.lock_ms = entry.lock_ms.filter(|_| is_s3 && self.as_of.is_none());
        entry.access = Some(access);
        Ok(entry)
    }

    /// Reads the files and the environment. The key is empty if none was given.
    pub fn load(&self, url: &str) -> Result<v1::RepositoryAccess> {
        let key = self.key_file.as_deref().map(read).transpose()?.or_else(|| variable(KEY_VARIABLE));
        let key = key.map(|text| repository::Key::new(&text)).transpose()?;
        Ok(v1::RepositoryAccess {
            url: url.into(),
            key: key.map(|key| key.expose().to_owned()).unwrap_or_default(),
            s3_endpoint: self.s3_endpoint.clone(),
            s3_region: self.s3_region.clone(),
            ca_pem: self.ca_file.as_deref().map(read).transpose()?,
            allow_http: self.allow_http,
            as_of_ms: self.as_of,
            recovered_from: None,
            credentials: self.given_credentials(url)?,
        })
    }

    fn given_credentials(&self, url: &str) -> Result<Option<v1::S3Credentials>> {
        let has_credentials =
            url.starts_with("s3://") || (url.starts_with(SMB_SCHEME) && self.credentials_file.is_some());
        has_credentials.then(|| credentials(self.credentials_file.as_deref())).transpose()
    }
}

/// Reads a login in the format of mount.cifs(8). Spaces in a password count.
fn smb_login(text: &str) -> Option<v1::S3Credentials> {
    let value = |prefix: &str| text.lines().find_map(|line| line.trim_start().strip_prefix(prefix));
    let user = value("username=")?.trim();
    let access_key_id = match value("domain=").map(str::trim) {
        None | Some("") => user.to_owned(),
        Some(domain) => format!("{domain}\\{user}"),
    };
    Some(v1::S3Credentials { access_key_id, secret_access_key: value("password=")?.to_owned() })
}

/// Returns the login for SMB or the access key for S3 in `file`, or else the access key in the environment.
pub fn credentials(file: Option<&Path>) -> Result<v1::S3Credentials> {
    let text = file.map(read).transpose()?;
    if let Some(login) = text.as_deref().and_then(smb_login) {
        return Ok(login);
    }
    let value = |name: &str| {
        let found = match &text {
            Some(text) => {
                let mut lines = text.lines().filter_map(|line| line.split_once('='));
                lines
                    .find(|(key, _)| key.trim().eq_ignore_ascii_case(name))
                    .map(|(_, value)| value.trim().to_owned())
            }
            None => variable(name),
        };
        found.ok_or_else(|| {
            let fix = format!(
                "set that variable, or give --credentials-file with a line {name}=...; for SMB, the file \
                 needs username=... and password=... instead"
            );
            Failure::usage(format!("S3 needs {name}"), fix)
        })
    };
    Ok(v1::S3Credentials {
        access_key_id: value("AWS_ACCESS_KEY_ID")?,
        secret_access_key: value("AWS_SECRET_ACCESS_KEY")?,
    })
}

/// A repository of the cluster, or any repository by its URL or a recovery kit.
#[derive(clap::Args, Debug)]
pub struct Source {
    #[command(flatten)]
    pub choice: Choice,
    /// Read the repository at this URL from this host, without any cluster.
    #[arg(long)]
    url: Option<String>,
    #[command(flatten)]
    access: Access,
}

impl Source {
    /// Returns whether the repository is to be read without any cluster.
    pub fn is_direct(&self) -> bool {
        self.url.is_some() || self.access.kit.is_some()
    }

    /// Opens the repository in this process. Also returns the recovery kit, if one was given.
    pub async fn open(&self, context: &Context) -> Result<(Repository, Option<v1::KitContents>)> {
        let name = self.choice.repository.as_deref();
        let kit = self.access.read_kit()?;
        let access = match (&kit, self.url.as_deref()) {
            (Some(kit), url) => self.access.load_from(kit, name, url)?.access.unwrap_or_default(),
            (None, Some(_)) if name.is_some() => {
                return Err(Failure::usage("both --url and --repository select a repository", "omit one"));
            }
            (None, Some(url)) => self.access.load(url)?,
            (None, None) => {
                let request = v1::ShowRepositoryAccessRequest { repository: self.choice.repository.clone() };
                context.control()?.call(request, Rpc::show_repository_access).await?
            }
        };
        Ok((open(access).await?, kit))
    }
}

/// Opens a repository in this process.
pub async fn open(access: v1::RepositoryAccess) -> Result<Repository> {
    let (config, secret) = RepositoryConfig::from_api(access);
    if secret.key.is_empty() {
        return Err(Failure::usage(
            "the repository's key is needed",
            format!("add --kit or --key-file, or set {KEY_VARIABLE}"),
        ));
    }
    let (location, key) = repository::cluster::access(&config, &secret)?;
    Ok(Repository::open(&location, &key).await?)
}

#[cfg(test)]
mod tests {
    use super::Access;
    use clap::{Args, FromArgMatches};
    use schema::v1;

    #[test]
    fn a_moved_share_keeps_the_login_in_the_kit_unless_the_protocol_changes() {
        let command = clap::Command::new("test").arg(clap::Arg::new("url").long("url"));
        let options =
            Access::from_arg_matches(&Access::augment_args(command).get_matches_from(["test"])).unwrap();
        let has_login = |old: &str, new: &str| {
            let credentials = Some(v1::S3Credentials::default());
            let access = Some(v1::RepositoryAccess { url: old.into(), credentials, ..Default::default() });
            let repositories = vec![v1::KitRepository { access, ..Default::default() }];
            let kit = v1::KitContents { repositories, ..Default::default() };
            options.load_from(&kit, None, Some(new)).unwrap().access.unwrap().credentials.is_some()
        };
        assert!(has_login("smb://old/backups", "smb://new/backups"));
        assert!(!has_login("smb://old/backups", "nfs://new/backups"));
        assert!(!has_login("s3://bucket", "smb://new/backups"));
    }
}
