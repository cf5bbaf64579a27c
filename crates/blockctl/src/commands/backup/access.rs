//! The options that select a repository, and that say how to reach one.

use crate::context::Context;
use crate::error::{ErrorCode, Failure, Result, exit};
use crate::output::list;
use backup::{RepositoryConfig, RepositorySecret, Stored};
use client::control::Control;
use client::records;
use repository::Repository;
use std::path::{Path, PathBuf};

const KEY_VARIABLE: &str = "BLOCKD_REPOSITORY_KEY";

/// Parses the name of a repository, a policy or a hook.
pub fn name(text: &str) -> std::result::Result<String, &'static str> {
    let expected = "expected at most 64 letters, digits, '-', '_' or '.', not beginning with '-' or '.'";
    backup::is_valid_name(text).then(|| text.to_owned()).ok_or(expected)
}

/// Parses bytes per second, such as `10MB/s` or `10MB`.
pub fn rate(text: &str) -> std::result::Result<u64, String> {
    proto::text::parse_size(text.strip_suffix("/s").unwrap_or(text)).map_err(|error| error.to_string())
}

fn read(path: &Path) -> Result<String> {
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
    /// Returns the name of the repository, which exists.
    pub async fn resolve(&self, control: &Control) -> Result<String> {
        if let Some(name) = &self.repository {
            return Ok(fetch(control, name).await?.name);
        }
        let names = Vec::from_iter(
            records::list::<RepositoryConfig>(control).await?.into_iter().map(|found| found.name),
        );
        match &names[..] {
            [name] => Ok(name.clone()),
            [] => Err(Failure::new(ErrorCode::UNKNOWN_REPOSITORY, "the cluster has no backup repository")
                .with_exit(exit::PRECONDITION)
                .fix("blockctl repository add NAME URL")),
            _ => Err(Failure::new(
                ErrorCode::UNKNOWN_REPOSITORY,
                "the cluster has several backup repositories",
            )
            .with_exit(exit::USAGE)
            .fix(format!("add --repository with one of {}", list(&names)))),
        }
    }
}

fn unknown(name: &str) -> Failure {
    Failure::new(ErrorCode::UNKNOWN_REPOSITORY, format!("repository {name} does not exist"))
        .fix("blockctl repository list")
}

/// Returns the settings of a repository.
pub async fn fetch(control: &Control, name: &str) -> Result<Stored<RepositoryConfig>> {
    records::get(control, name).await?.ok_or_else(|| unknown(name))
}

/// Returns the secrets of a repository that exists.
pub async fn fetch_secret(control: &Control, name: &str) -> Result<Stored<RepositorySecret>> {
    records::get(control, name).await?.ok_or_else(|| {
        Failure::new(ErrorCode::UNKNOWN_REPOSITORY, format!("cannot read the key of repository {name}"))
            .with_exit(exit::PERMISSION)
            .cause("only administrators of the cluster can")
            .fix("run the command as root on a host of the cluster")
    })
}

/// How to reach a repository, apart from its URL.
#[derive(clap::Args, Debug)]
pub struct Access {
    /// File with the repository's key or passphrase [default: the value of `BLOCKD_REPOSITORY_KEY`]
    #[arg(long, value_name = "FILE", requires = "url")]
    key_file: Option<PathBuf>,
    /// File with the lines `AWS_ACCESS_KEY_ID=...` and `AWS_SECRET_ACCESS_KEY=...` [default: those variables]
    #[arg(long, value_name = "FILE", requires = "url")]
    credentials_file: Option<PathBuf>,
    /// URL of the S3 server [default: Amazon S3]
    #[arg(long, value_name = "URL", requires = "url")]
    s3_endpoint: Option<String>,
    /// S3 region [default: us-east-1]
    #[arg(long, value_name = "REGION", requires = "url")]
    s3_region: Option<String>,
    /// File with the certificate of the S3 server's authority, in PEM encoding.
    #[arg(long, value_name = "FILE", requires = "url")]
    ca_file: Option<PathBuf>,
    /// Allow an S3 server without TLS. The backups are encrypted in any case.
    #[arg(long, requires = "url")]
    allow_http: bool,
}

impl Access {
    /// Reads the files and the environment. The key is empty if none was given.
    pub fn load(&self, url: &str) -> Result<(RepositoryConfig, RepositorySecret)> {
        let config = RepositoryConfig {
            url: url.into(),
            endpoint: self.s3_endpoint.clone(),
            region: self.s3_region.clone(),
            ca_pem: self.ca_file.as_deref().map(read).transpose()?,
            allow_http: self.allow_http,
            ..RepositoryConfig::default()
        };
        // Viewers of the cluster can read the URLs.
        let has_user = |url: &String| {
            url.split('/').nth(2).is_some_and(|host| host.contains('@')) && !url.starts_with('/')
        };
        if config.endpoint.iter().chain([&config.url]).any(has_user) {
            return Err(Failure::usage("a URL must not contain credentials", "use --credentials-file"));
        }
        let key = self.key_file.as_deref().map(read).transpose()?.or_else(|| variable(KEY_VARIABLE));
        let key = key.map(|text| repository::Key::new(&text)).transpose()?;
        let (access_key_id, secret_access_key) = match url.starts_with("s3://") {
            true => credentials(self.credentials_file.as_deref())?,
            false => Default::default(),
        };
        let key = key.map(|key| key.expose().to_owned()).unwrap_or_default();
        Ok((config, RepositorySecret { key, access_key_id, secret_access_key }))
    }
}

/// Returns the ID and the secret of an S3 access key, from `file` or else from the environment.
pub fn credentials(file: Option<&Path>) -> Result<(String, String)> {
    let text = file.map(read).transpose()?;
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
            let fix = format!("set that variable, or give --credentials-file with a line {name}=...");
            Failure::usage(format!("S3 needs {name}"), fix)
        })
    };
    Ok((value("AWS_ACCESS_KEY_ID")?, value("AWS_SECRET_ACCESS_KEY")?))
}

/// A repository of the cluster, or any repository by its URL.
#[derive(clap::Args, Debug)]
pub struct Source {
    #[command(flatten)]
    pub choice: Choice,
    /// Read the repository at this URL from this host, without any cluster.
    #[arg(long, conflicts_with = "repository")]
    pub url: Option<String>,
    #[command(flatten)]
    access: Access,
}

impl Source {
    /// Opens the repository in this process.
    pub async fn open(&self, context: &Context) -> Result<Repository> {
        let (config, secret) = match &self.url {
            Some(url) => self.access.load(url)?,
            None => {
                let control = context.control()?;
                let name = self.choice.resolve(&control).await?;
                (fetch(&control, &name).await?.value, fetch_secret(&control, &name).await?.value)
            }
        };
        if secret.key.is_empty() {
            return Err(Failure::usage(
                "the repository's key is needed",
                format!("add --key-file, or set {KEY_VARIABLE}"),
            ));
        }
        let (location, key) = repository::cluster::access(&config, &secret)?;
        Ok(Repository::open(&location, &key).await?)
    }
}
