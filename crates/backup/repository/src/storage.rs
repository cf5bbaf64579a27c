//! Named objects on S3 or in a directory. This module knows nothing of their contents.
//!
//! A write or a deletion is durable when it returns. In a directory, every result that says "absent" is confirmed
//! by checking that the repository is still there, so that an unmounted file system does not look empty.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use object_store::aws::AmazonS3Builder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{Certificate, ClientOptions, ObjectMeta, ObjectStore, ObjectStoreExt, RetryConfig};
use serde::{Deserialize, Serialize};

use crate::{Error, Result, blocking};

/// Long enough for all chunks in flight to share an uplink of 1 Mbit/s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
/// A failed request is repeated for this long, which covers the restart of a server.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);

/// Where a repository is, and how to reach it. A directory needs only `url`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Location {
    /// `s3://BUCKET/PREFIX`, `file:///PATH` or an absolute path.
    pub url: String,
    /// The URL of the S3 server. The default is Amazon's.
    pub endpoint: Option<String>,
    /// The S3 region. The default is `us-east-1`.
    pub region: Option<String>,
    /// The ID of the S3 access key.
    pub access_key_id: Option<String>,
    /// The secret of the S3 access key.
    pub secret_access_key: Option<String>,
    /// Certificates in PEM format to trust in addition to the system's.
    pub ca_pem: Option<String>,
    /// Whether the endpoint may use plain HTTP.
    pub allow_http: bool,
}

impl Location {
    /// A location with no S3 settings.
    pub fn new(url: impl Into<String>) -> Self {
        Self { url: url.into(), ..Self::default() }
    }

    fn invalid(&self, reason: impl std::fmt::Display) -> Error {
        Error::Invalid(format!("cannot use {} as a backup repository: {reason}", self.url))
    }

    fn directory(&self) -> Result<PathBuf> {
        if self.url.starts_with('/') {
            return Ok(PathBuf::from(&self.url));
        }
        let url = url::Url::parse(&self.url).ok().filter(|url| url.scheme() == "file");
        url.and_then(|url| url.to_file_path().ok())
            .ok_or_else(|| self.invalid("give s3://BUCKET/PREFIX or the absolute path of a directory"))
    }

    fn s3(&self, bucket_and_prefix: &str) -> Result<Arc<dyn ObjectStore>> {
        let (bucket, prefix) = bucket_and_prefix.split_once('/').unwrap_or((bucket_and_prefix, ""));
        if bucket.is_empty() || !bucket.bytes().all(|c| c.is_ascii_alphanumeric() || b".-_".contains(&c)) {
            return Err(self.invalid("the bucket name is not valid. Give s3://BUCKET/PREFIX"));
        }
        let (Some(id), Some(secret)) = (&self.access_key_id, &self.secret_access_key) else {
            return Err(self.invalid("S3 needs an access key ID and a secret access key"));
        };
        let region = self.region.as_deref().unwrap_or("us-east-1");
        if !id.bytes().chain(region.bytes()).all(|c| c.is_ascii_graphic()) {
            return Err(
                self.invalid("the access key ID or the region contains a space or a special character")
            );
        }
        let mut options = ClientOptions::new().with_allow_http(self.allow_http).with_timeout(REQUEST_TIMEOUT);
        if let Some(pem) = &self.ca_pem {
            let certificates = Certificate::from_pem_bundle(pem.as_bytes()).unwrap_or_default();
            if certificates.is_empty() {
                return Err(self.invalid("the CA file contains no certificate in PEM format"));
            }
            options = certificates.into_iter().fold(options, ClientOptions::with_root_certificate);
        }
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(bucket)
            .with_region(region)
            .with_access_key_id(id)
            .with_secret_access_key(secret)
            .with_client_options(options)
            .with_retry(RetryConfig { retry_timeout: RETRY_TIMEOUT, ..RetryConfig::default() });
        let mut tls = true;
        if let Some(endpoint) = &self.endpoint {
            let url = url::Url::parse(endpoint).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
            let url = url.ok_or_else(|| self.invalid("give the endpoint as https://HOST[:PORT]"))?;
            tls = url.scheme() == "https";
            if !tls && !self.allow_http {
                return Err(self.invalid("the endpoint uses plain HTTP. Use HTTPS, or allow HTTP explicitly"));
            }
            builder = builder.with_endpoint(url.as_str().trim_end_matches('/'));
        }
        // TLS already protects an upload from corruption in transit, so hashing it again would only cost CPU time.
        let store = builder.with_unsigned_payload(tls).build().map_err(|error| self.invalid(error))?;
        let prefix = Path::parse(prefix).map_err(|error| self.invalid(error))?;
        Ok(Arc::new(PrefixStore::new(store, prefix)))
    }
}

impl std::fmt::Debug for Location {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Location")
            .field("url", &self.url)
            .field("endpoint", &self.endpoint)
            .finish_non_exhaustive()
    }
}

/// An object in a listing.
#[derive(Debug, Clone)]
pub(crate) struct Entry {
    /// The last component of the object's name.
    pub name: String,
    pub size: u64,
    /// When the object was written, by the storage's clock.
    pub modified_ms: i64,
}

impl From<ObjectMeta> for Entry {
    fn from(meta: ObjectMeta) -> Self {
        let name = meta.location.filename().unwrap_or_default().to_owned();
        Self { name, size: meta.size, modified_ms: meta.last_modified.timestamp_millis() }
    }
}

/// The objects of one repository.
pub(crate) struct Storage {
    store: Arc<dyn ObjectStore>,
    url: String,
    directory: Option<PathBuf>,
    /// Files of which at least one exists while the directory is mounted.
    sentinels: Vec<PathBuf>,
}

impl Storage {
    pub fn new(store: Arc<dyn ObjectStore>, url: &str) -> Self {
        Self { store, url: url.to_owned(), directory: None, sentinels: Vec::new() }
    }

    /// With `create`, a missing directory is created. Its parents are not, because they may be a missing mount.
    pub async fn connect(location: &Location, create: bool) -> Result<Self> {
        let location = location.clone();
        blocking(move || {
            if let Some(rest) = location.url.strip_prefix("s3://") {
                return Ok(Self::new(location.s3(rest)?, &location.url));
            }
            let directory = location.directory()?;
            if create && !directory.exists() {
                std::fs::create_dir(&directory)
                    .and_then(|()| std::fs::File::open(directory.join(".."))?.sync_all())
                    .map_err(|error| {
                        location.invalid(format!("{error}. Check that its parent is mounted and writable"))
                    })?;
            }
            if !directory.try_exists().map_err(|error| location.invalid(error))? {
                return Err(Error::NoRepository { location: location.url });
            }
            let store =
                LocalFileSystem::new_with_prefix(&directory).map_err(|error| location.invalid(error))?;
            Ok(Self {
                directory: Some(directory),
                ..Self::new(Arc::new(store.with_fsync(true)), &location.url)
            })
        })
        .await
    }

    pub fn url(&self) -> &str {
        &self.url
    }

    /// From now on, the repository counts as unmounted unless one of these objects exists.
    pub fn require_one_of(&mut self, names: [String; 2]) {
        if let Some(directory) = &self.directory {
            self.sentinels = names.iter().map(|name| directory.join(name)).collect();
        }
    }

    async fn check_mounted(&self) -> Result<()> {
        if self.sentinels.is_empty() {
            return Ok(());
        }
        let sentinels = self.sentinels.clone();
        let mounted = blocking(move || Ok(sentinels.iter().any(|path| path.exists()))).await?;
        if mounted { Ok(()) } else { Err(Error::NoRepository { location: self.url.clone() }) }
    }

    fn error(&self, action: &'static str, object: &str, error: &object_store::Error) -> Error {
        use object_store::Error::{PermissionDenied, Unauthenticated};
        let (location, object) = (self.url.clone(), object.to_owned());
        let mut reason = error.to_string();
        // The HTTP client keeps the actual cause, such as a refused connection, at the end of the chain.
        let causes = std::iter::successors(std::error::Error::source(error), |cause| cause.source());
        if let Some(cause) = causes.last().map(ToString::to_string).filter(|cause| !reason.contains(cause)) {
            reason = format!("{reason}: {cause}");
        }
        match error {
            PermissionDenied { .. } | Unauthenticated { .. } => Error::Denied { location, object, reason },
            _ => Error::Storage { location, action, object, reason },
        }
    }

    async fn optional<T>(&self, name: &str, result: object_store::Result<T>) -> Result<Option<T>> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(object_store::Error::NotFound { .. }) => self.check_mounted().await.map(|()| None),
            Err(error) => Err(self.error("read", name, &error)),
        }
    }

    pub async fn get(&self, name: &str) -> Result<Option<Bytes>> {
        let result = async { self.store.get(&Path::from(name)).await?.bytes().await }.await;
        self.optional(name, result).await
    }

    pub async fn head(&self, name: &str) -> Result<Option<Entry>> {
        let result = self.store.head(&Path::from(name)).await;
        Ok(self.optional(name, result).await?.map(Entry::from))
    }

    pub async fn exists(&self, name: &str) -> Result<bool> {
        Ok(self.head(name).await?.is_some())
    }

    pub async fn put(&self, name: &str, content: Bytes) -> Result<()> {
        self.check_mounted().await?;
        let result = self.store.put(&Path::from(name), content.into()).await;
        result.map_err(|error| self.error("write", name, &error))?;
        self.check_mounted().await
    }

    /// Deletes an object if it exists.
    pub async fn delete(&self, name: &str) -> Result<()> {
        self.delete_all(vec![name.to_owned()]).await?;
        self.sync_folder(name.rsplit_once('/').map_or("", |(folder, _)| folder)).await
    }

    /// Deletes objects with few requests. In a directory, they may reappear after a power failure.
    pub async fn delete_all(&self, names: Vec<String>) -> Result<()> {
        let first = names.first().cloned().unwrap_or_default();
        let paths: Vec<_> = names.into_iter().map(|name| Ok(Path::from(name))).collect();
        let mut results = self.store.delete_stream(stream::iter(paths).boxed());
        while let Some(result) = results.next().await {
            match result {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                // Some servers report an absent object as an error of a bulk deletion.
                Err(error) if error.to_string().contains("NoSuchKey") => {}
                Err(error) => return Err(self.error("delete", &first, &error)),
            }
        }
        self.check_mounted().await
    }

    /// Makes the entries of a folder durable, including those that another process created.
    pub async fn sync_folder(&self, folder: &str) -> Result<()> {
        let Some(directory) = &self.directory else { return Ok(()) };
        let (path, location, object) = (directory.join(folder), self.url.clone(), folder.to_owned());
        blocking(move || match std::fs::File::open(path).and_then(|folder| folder.sync_all()) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(Error::Storage { location, action: "sync", object, reason: error.to_string() })
            }
            _ => Ok(()),
        })
        .await
    }

    /// Visits each object below a folder, in no particular order.
    pub async fn scan(&self, folder: &str, mut visit: impl FnMut(Entry)) -> Result<()> {
        self.check_mounted().await?;
        let mut objects = self.store.list(Some(&Path::from(folder)));
        while let Some(object) = objects.next().await {
            visit(object.map_err(|error| self.error("list", folder, &error))?.into());
        }
        self.check_mounted().await
    }

    /// The objects below a folder, sorted by name.
    pub async fn list(&self, folder: &str) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        self.scan(folder, |entry| entries.push(entry)).await?;
        entries.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(entries)
    }

    /// The sorted names of the objects in a folder that start with `prefix`.
    pub async fn names(&self, folder: &str, prefix: &str) -> Result<Vec<String>> {
        let entries = self.list(folder).await?;
        Ok(entries.into_iter().map(|entry| entry.name).filter(|name| name.starts_with(prefix)).collect())
    }

    /// The names of the objects and folders at the top level.
    pub async fn top_level(&self) -> Result<Vec<String>> {
        let result = self.store.list_with_delimiter(None).await;
        let result = result.map_err(|error| self.error("list", "the top level", &error))?;
        let objects = result.objects.into_iter().map(|object| object.location);
        Ok(objects.chain(result.common_prefixes).map(String::from).filter(|name| !name.is_empty()).collect())
    }
}
