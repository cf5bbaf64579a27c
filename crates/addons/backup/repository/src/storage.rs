//! Named objects on S3 or in a directory. This module knows nothing of their contents.
//!
//! A write or a deletion is durable when it returns.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use object_store::aws::{AmazonS3, AmazonS3Builder, AwsCredential};
use object_store::client::HttpConnector;
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{
    ClientOptions, GetOptions, GetRange, ObjectMeta, ObjectStore, ObjectStoreExt, RetryConfig,
};
use protection_rules::backups::share::Share;
use serde::{Deserialize, Serialize};

use crate::bucket::{Bucket, Version};
use crate::directory::Directory;
use crate::error::{OWN_SHARE, Obstacle};
use crate::format::size_max;
use crate::http::{Connector, SILENCE_TIMEOUT, describe_error, is_silence};
use crate::link::RETRY_PAUSES_MS;
use crate::loophole::{CONSENT, Loophole, refusal};
use crate::threads::blocking;
use crate::workers::{Pulse, Workers};
use crate::{Error, Result, mount, nas, to_usize};

/// A failed request is repeated for this long, which covers the restart of a server.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);
/// The most objects in one listing, because a server can make one up without end. 50 TiB of full packs are fewer.
const LISTED_MAX: usize = 4_000_000;
/// How the names of the objects begin with which [`Storage::check_lock`] tests a server.
const PROBE_PREFIX: &str = "lock-probe-";
/// Part of a server's answer to a read of a version that is encrypted with another client's key.
const FOREIGN_KEY: &str = "stored using a form of Server Side Encryption";

/// Where a repository is, and how to reach it. A directory needs only `url`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Location {
    /// `nfs://SERVER/EXPORT`, `smb://SERVER/SHARE`, `s3://BUCKET/PREFIX`, `file:///PATH` or an absolute path.
    pub url: String,
    /// The URL of the S3 server. The default is Amazon's.
    pub endpoint: Option<String>,
    /// The S3 region. The default is `us-east-1`.
    pub region: Option<String>,
    /// The ID of the S3 access key, or the user of an SMB share.
    pub access_key_id: Option<String>,
    /// The secret of the S3 access key, or that user's password.
    pub secret_access_key: Option<String>,
    /// Certificates in PEM format to trust in addition to the system's.
    pub ca_pem: Option<String>,
    /// Whether the endpoint may use plain HTTP.
    pub allow_http: bool,
    /// For how many milliseconds S3 Object Lock protects each new backup.
    pub lock_ms: Option<u64>,
    /// Shows a versioned bucket read-only, with everything that was written up to this time and that the bucket still
    /// holds, even if it was deleted or overwritten. In milliseconds since 1970 by the storage's clock.
    pub as_of_ms: Option<u64>,
    /// Refuses every change, because the site whose recovery kit has supplied this location may still be running.
    pub awaits_take_over: bool,
    /// The floating addresses of the cluster's own shares. Every change is refused on a mount of one of them.
    #[serde(skip)]
    pub floating_addresses: Vec<IpAddr>,
}

impl Location {
    /// A location with no S3 settings.
    pub fn new(url: impl Into<String>) -> Self {
        Self { url: url.into(), ..Self::default() }
    }

    /// Refuses a location on a share of the cluster itself, without mounting it or creating anything.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] for such a location, and [`Error::Unresponsive`] if its file system hangs. Other faults are
    /// left to the attempt to open it.
    pub async fn check_outside_cluster(&self) -> Result<()> {
        let location = self.clone();
        let examine = move |_: &Pulse| {
            let floating = &location.floating_addresses;
            Ok(match Share::parse(&location.url, "") {
                Ok(Some(share)) => nas::is_own_share(&share, floating),
                _ => location.directory().is_ok_and(|path| mount::is_on_own_share(&path, floating)),
            })
        };
        if Workers::new(&self.url, &self.url).run(examine).await? {
            return Err(self.invalid(format!("{OWN_SHARE}. {}", Obstacle::OwnShare.advice())));
        }
        Ok(())
    }

    fn invalid(&self, reason: impl std::fmt::Display) -> Error {
        Error::Invalid(format!("cannot use {} as a backup repository: {reason}", self.url))
    }

    fn directory(&self) -> Result<PathBuf> {
        if self.url.starts_with('/') {
            return Ok(PathBuf::from(&self.url));
        }
        let url = url::Url::parse(&self.url).ok().filter(|url| url.scheme() == "file");
        url.and_then(|url| url.to_file_path().ok()).ok_or_else(|| {
            self.invalid(
                "give nfs://SERVER/EXPORT, smb://SERVER/SHARE, s3://BUCKET/PREFIX, proxmox://STORAGE or an absolute path",
            )
        })
    }

    fn s3(&self, bucket_and_prefix: &str) -> Result<Storage> {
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
        let options = ClientOptions::new().with_allow_http(self.allow_http);
        let connector = Connector::new(self.ca_pem.as_deref(), self.allow_http, SILENCE_TIMEOUT)
            .map_err(|reason| self.invalid(reason))?;
        let client = self.needs_versions().then(|| connector.connect(&options));
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(bucket)
            .with_region(region)
            .with_access_key_id(id)
            .with_secret_access_key(secret)
            .with_client_options(options)
            .with_http_connector(connector);
        let mut tls = true;
        if let Some(endpoint) = &self.endpoint {
            let url = url::Url::parse(endpoint).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
            let url = url.ok_or_else(|| self.invalid("give the endpoint as https://HOST[:PORT]"))?;
            tls = url.scheme() == "https";
            if !tls && !self.allow_http {
                return Err(self.invalid("the endpoint uses plain HTTP. Use HTTPS, or add --allow-http"));
            }
            builder = builder.with_endpoint(url.as_str().trim_end_matches('/'));
        }
        // TLS already protects an upload from corruption in transit, so hashing it again would only cost CPU time.
        let builder = builder.with_unsigned_payload(tls);
        let build = |retry| builder.clone().with_retry(retry).build().map_err(|error| self.invalid(error));
        let store = build(RetryConfig { retry_timeout: RETRY_TIMEOUT, ..RetryConfig::default() })?;
        let without_retries = build(RetryConfig { max_retries: 0, ..RetryConfig::default() })?;
        let prefix = Path::parse(prefix).map_err(|error| self.invalid(error))?;
        let endpoint = self.endpoint.clone().unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"));
        let bucket = client.transpose().map_err(|error| self.invalid(error))?.map(|client| Bucket {
            client,
            credential: AwsCredential { key_id: id.clone(), secret_key: secret.clone(), token: None },
            region: region.into(),
            address: format!("{}/{bucket}", endpoint.trim_end_matches('/')),
            prefix: prefix.clone(),
            location: self.url.clone(),
        });
        let storage = Storage::new(Arc::new(PrefixStore::new(store.clone(), prefix.clone())), &self.url);
        let without_retries = Some(PrefixStore::new(without_retries, prefix.clone()));
        Ok(Storage { s3: Some((store, prefix)), without_retries, bucket, lock_ms: self.lock_ms, ..storage })
    }

    fn needs_versions(&self) -> bool {
        self.lock_ms.is_some() || self.as_of_ms.is_some()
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

/// Whether a version of an object belongs to the repository as of `time_ms`.
fn is_shown(name: &str, modified_ms: i64, time_ms: u64) -> bool {
    match name.split('/').next() {
        // Data is checked against its hash, so its date does not matter. A prune may have moved it to a later pack.
        Some("data") => true,
        Some("config" | "config-copy" | "manifests" | "commits") => modified_ms.cast_unsigned() <= time_ms,
        // A restore needs nothing else. The caches may be forged, and removed pins would count again.
        _ => false,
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

impl Entry {
    fn of_version(name: &str, version: &Version) -> Self {
        let name = name.rsplit('/').next().unwrap_or_default().to_owned();
        Self { name, size: version.size, modified_ms: version.modified_ms }
    }
}

impl From<ObjectMeta> for Entry {
    fn from(meta: ObjectMeta) -> Self {
        // No object of a repository has a longer name than a file may have.
        let name = meta.location.filename().unwrap_or_default().chars().take(255).collect();
        Self { name, size: meta.size, modified_ms: meta.last_modified.timestamp_millis() }
    }
}

/// A download from S3 that may take several requests.
struct Download {
    options: GetOptions,
    range: Range<u64>,
    /// The first request names no range, because servers refuse one for an empty object.
    is_whole: bool,
    content: Vec<u8>,
    e_tag: Option<String>,
}

impl Download {
    /// Requests the bytes that are still missing. The inner error is an interruption after the server had agreed.
    async fn resume(
        &mut self,
        store: &dyn ObjectStore,
        name: &str,
    ) -> object_store::Result<object_store::Result<()>> {
        let rest = self.range.start + self.content.len() as u64..self.range.end;
        let range = (!self.is_whole || !self.content.is_empty()).then_some(GetRange::Bounded(rest));
        let response =
            store.get_opts(&Path::from(name), GetOptions { range, ..self.options.clone() }).await?;
        let e_tag = response.meta.e_tag.clone();
        if std::mem::replace(&mut self.e_tag, e_tag) != self.e_tag && !self.content.is_empty() {
            self.content.clear();
            let source = "the object was replaced during its download".into();
            return Ok(Err(object_store::Error::Generic { store: "S3", source }));
        }

        let length = to_usize(response.meta.size.min(self.range.end).saturating_sub(self.range.start));
        self.content.reserve_exact(length.saturating_sub(self.content.len()));
        let mut parts = response.into_stream();
        while let Some(part) = parts.next().await {
            let room = length.saturating_sub(self.content.len());
            match part {
                Ok(part) if part.len() <= room => self.content.extend_from_slice(&part),
                Ok(part) => {
                    self.content.extend_from_slice(&part[..room]);
                    break;
                }
                Err(_) if room == 0 => break,
                Err(error) => return Ok(Err(error)),
            }
        }
        Ok(Ok(()))
    }
}

enum Backend {
    Objects(Arc<dyn ObjectStore>),
    Directory(Box<Directory>),
}

/// The objects of one repository.
pub(crate) struct Storage {
    backend: Backend,
    url: String,
    /// The bucket behind `backend`, and the repository's prefix in it. `backend` can list only whole folders.
    s3: Option<(AmazonS3, Path)>,
    /// The same objects as `backend` on S3, for the requests that the caller repeats in its own way.
    without_retries: Option<PrefixStore<AmazonS3>>,
    /// Present if the location asks for a lock or for an earlier time.
    bucket: Option<Bucket>,
    lock_ms: Option<u64>,
    /// With [`Location::as_of_ms`], the versions of each object that may be genuine. Listings show the first.
    past: Option<BTreeMap<String, Vec<Version>>>,
    awaits_take_over: bool,
}

impl Storage {
    pub fn new(store: Arc<dyn ObjectStore>, url: &str) -> Self {
        Self::on(Backend::Objects(store), url)
    }

    fn on(backend: Backend, url: &str) -> Self {
        Self {
            backend,
            url: url.to_owned(),
            s3: None,
            without_retries: None,
            bucket: None,
            lock_ms: None,
            past: None,
            awaits_take_over: false,
        }
    }

    /// With `create`, a missing directory is created. Its parents are not, because they may be a missing mount.
    pub async fn connect(location: &Location, create: bool) -> Result<Self> {
        let mut storage =
            Self::connect_current(location.clone(), create && !location.awaits_take_over).await?;
        storage.awaits_take_over = location.awaits_take_over;
        if let Some((bucket, time_ms)) = storage.bucket.as_ref().zip(location.as_of_ms) {
            let mut past = bucket.versions().await?;
            past.retain(|name, versions| {
                versions.retain(|version| is_shown(name, version.modified_ms, time_ms));
                versions.sort_by_key(|version| version.modified_ms.cast_unsigned() > time_ms);
                !versions.is_empty()
            });
            storage.past = Some(past);
        }
        Ok(storage)
    }

    async fn connect_current(location: Location, create: bool) -> Result<Self> {
        if let Some(rest) = location.url.strip_prefix("s3://").map(String::from) {
            return blocking(move || location.s3(&rest)).await;
        }
        if location.needs_versions() {
            return Err(location.invalid("a directory has neither locks nor versions. Use an S3 bucket"));
        }
        let share = Share::parse(&location.url, location.access_key_id.as_deref().unwrap_or_default())
            .map_err(|failure| Error::Invalid(format!("{}. {}", failure.message, failure.fix)))?;
        let directory = match share {
            Some(share) => Box::pin(nas::connect(&location, share)).await?,
            None => {
                Directory::new(&location.url, location.directory()?).avoiding(&location.floating_addresses)
            }
        };
        let directory = directory.open(create).await?;
        Ok(Self::on(Backend::Directory(Box::new(directory)), &location.url))
    }

    pub fn url(&self) -> &str {
        &self.url
    }

    /// From now on, the repository counts as unmounted unless its configuration or the copy, named in this order, exists.
    pub fn require_one_of(&mut self, names: [String; 2]) {
        if let Backend::Directory(directory) = &mut self.backend {
            directory.require_one_of(names);
        }
    }

    fn error(&self, action: &'static str, object: &str, error: &object_store::Error) -> Error {
        use object_store::Error::{PermissionDenied, Unauthenticated};
        let location = self.url.clone();
        let object = object.to_owned();
        let reason = describe_error(error);
        // Servers also answer 403 if a quota is exceeded or a clock is wrong.
        let has_other_cause = matches!(Obstacle::of(&reason), Obstacle::Full | Obstacle::Clock);
        match error {
            PermissionDenied { .. } | Unauthenticated { .. } if !has_other_cause => {
                Error::Denied { location, object, reason }
            }
            _ => Error::Storage { location, action, object, reason },
        }
    }

    fn optional<T>(&self, name: &str, result: object_store::Result<T>) -> Result<Option<T>> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.error("read", name, &error)),
        }
    }

    pub fn is_s3(&self) -> bool {
        self.s3.is_some()
    }

    pub async fn get(&self, name: &str) -> Result<Option<Bytes>> {
        self.get_version(name, 0).await
    }

    /// Whether the storage is shown as of an earlier time.
    pub fn is_past(&self) -> bool {
        self.past.is_some()
    }

    /// The versions of an object that a reader tries in turn. Unless [`Storage::is_past`], only the current one counts.
    pub fn versions(&self, name: &str) -> Range<usize> {
        0..self.past.as_ref().and_then(|past| past.get(name)).map_or(1, Vec::len)
    }

    /// Describes one of [`Storage::versions`], if [`Storage::is_past`].
    pub fn past_version(&self, name: &str, version: usize) -> Option<&Version> {
        self.past.as_ref()?.get(name)?.get(version)
    }

    pub async fn get_version(&self, name: &str, version: usize) -> Result<Option<Bytes>> {
        self.get_at_most(name, version, size_max(name)).await
    }

    /// Reads an object, but no more than `max` bytes. The storage chooses its length without any key, so an object that
    /// is too long is cut off, and then fails its authentication.
    pub async fn get_at_most(&self, name: &str, version: usize, max: u64) -> Result<Option<Bytes>> {
        self.read(name, version, 0..max, true).await
    }

    /// The result is shorter than `range` if the object ends earlier.
    pub async fn get_range(&self, name: &str, version: usize, range: Range<u64>) -> Result<Option<Bytes>> {
        if range.is_empty() || self.past_version(name, version).is_some_and(|found| found.size <= range.start)
        {
            return Ok(Some(Bytes::new()));
        }
        let result = self.read(name, version, range.clone(), false).await;
        // A range beyond the end is refused like any other request, but means damage and not an outage.
        if result.is_err()
            && !self.is_past()
            && self.head(name).await?.is_some_and(|entry| entry.size <= range.start)
        {
            return Ok(Some(Bytes::new()));
        }
        result
    }

    async fn read(
        &self,
        name: &str,
        version: usize,
        range: Range<u64>,
        is_whole: bool,
    ) -> Result<Option<Bytes>> {
        let store = match &self.backend {
            Backend::Objects(store) => store,
            Backend::Directory(directory) => return directory.read(name, range).await,
        };
        let mut options = GetOptions::default();
        if self.is_past() {
            let Some(version) = self.past_version(name, version) else { return Ok(None) };
            options.version = Some(version.version_id.clone());
        }

        // An interrupted download continues where it has stopped, so it ends on any link that moves some bytes.
        let mut download = Download { options, range, is_whole, content: Vec::new(), e_tag: None };
        let mut pauses = RETRY_PAUSES_MS.iter();
        let mut was_silent = false;
        let result = loop {
            let before = download.content.len();
            match download.resume(store, name).await {
                Ok(Ok(())) => break Ok(Bytes::from(download.content)),
                Ok(Err(_)) if download.content.len() > before => pauses = RETRY_PAUSES_MS.iter(),
                Ok(Err(error)) => match pauses.next() {
                    Some(pause_ms) => tokio::time::sleep(Duration::from_millis(*pause_ms)).await,
                    None => break Err(error),
                },
                // One connection may have died unnoticed, and the wait has used up the library's time for retries.
                Err(error) if is_silence(&error) && !was_silent => was_silent = true,
                Err(error) => break Err(error),
            }
        };

        // blockd never has the server encrypt with a client's key (SSE-C), so such a version is an attacker's.
        if self.is_past() && result.as_ref().is_err_and(|error| error.to_string().contains(FOREIGN_KEY)) {
            return Ok(None);
        }
        self.optional(name, result)
    }

    fn check_writable(&self, name: &str) -> Result<()> {
        let reason = if self.past.is_some() {
            "the repository is read-only, because it was opened as of an earlier time".into()
        } else if self.awaits_take_over {
            "the repository is read-only, because it comes from a recovery kit and was not taken over".into()
        } else {
            return Ok(());
        };
        Err(Error::Denied { location: self.url.clone(), object: name.into(), reason })
    }

    pub fn lock_ms(&self) -> Option<u64> {
        self.lock_ms
    }

    /// Fails if the location asks for a lock that the bucket cannot provide. `unique` is part of the probes' names.
    pub async fn check_lock(&self, unique: &str) -> Result<()> {
        let Some(bucket) = self.bucket.as_ref().filter(|_| self.lock_ms.is_some()) else { return Ok(()) };
        if !bucket.can_lock().await? {
            return Err(Error::Invalid(format!(
                "the bucket of {} does not have Object Lock. Create a bucket with Object Lock enabled",
                self.url
            )));
        }
        if bucket.has_tag(CONSENT).await? {
            return Ok(());
        }
        let open = Box::pin(self.open_loopholes(bucket, unique)).await?;
        if open.is_empty() { Ok(()) } else { Err(refusal(&self.url, &open)) }
    }

    async fn open_loopholes(&self, bucket: &Bucket, unique: &str) -> Result<Vec<Loophole>> {
        let Backend::Objects(store) = &self.backend else { unreachable!("a directory has no bucket") };
        // A refused probe proves nothing unless the server accepts an ordinary upload.
        let ordinary = format!("{PROBE_PREFIX}{unique}");
        self.put(&ordinary, Bytes::new()).await?;
        self.delete(&ordinary).await?;
        let mut open = Vec::new();
        for loophole in Loophole::ALL {
            let name = format!("{ordinary}-{}", loophole.header().0);
            if bucket.probe(&name, loophole).await? {
                let result = store.head(&Path::from(name.as_str())).await;
                self.delete(&name).await?;
                if loophole.is_open(self.optional(&name, result)?.as_ref()) {
                    open.push(loophole);
                }
            }
        }
        Ok(open)
    }

    /// Locks an object. Only for storage that has [`Storage::lock_ms`].
    pub async fn lock(&self, name: &str, until_ms: u64) -> Result<()> {
        self.bucket.as_ref().expect("only a bucket has a lock duration").lock(name, until_ms).await
    }

    pub async fn head(&self, name: &str) -> Result<Option<Entry>> {
        if let Some(past) = &self.past {
            return Ok(past.get(name).map(|versions| Entry::of_version(name, &versions[0])));
        }
        let store = match &self.backend {
            Backend::Objects(store) => store,
            Backend::Directory(directory) => return directory.head(name).await,
        };
        let result = store.head(&Path::from(name)).await;
        Ok(self.optional(name, result)?.map(Entry::from))
    }

    pub async fn exists(&self, name: &str) -> Result<bool> {
        Ok(self.head(name).await?.is_some())
    }

    pub async fn put(&self, name: &str, content: Bytes) -> Result<()> {
        self.check_writable(name)?;
        let store = match &self.backend {
            Backend::Objects(store) => store,
            Backend::Directory(directory) => return directory.put(name, content).await,
        };
        let result = store.put(&Path::from(name), content.into()).await;
        result.map(drop).map_err(|error| self.error("write", name, &error))
    }

    /// Like [`Storage::put`], but does not repeat a request that fails.
    pub async fn put_once(&self, name: &str, content: Bytes) -> Result<()> {
        let Some(store) = &self.without_retries else { return self.put(name, content).await };
        self.check_writable(name)?;
        let result = store.put(&Path::from(name), content.into()).await;
        result.map(drop).map_err(|error| self.error("write", name, &error))
    }

    /// Deletes an object if it exists.
    pub async fn delete(&self, name: &str) -> Result<()> {
        self.delete_all(vec![name.to_owned()]).await?;
        self.sync_folder(name.rsplit_once('/').map_or("", |(folder, _)| folder)).await
    }

    /// Deletes objects with few requests. In a directory, they may reappear after a power failure.
    pub async fn delete_all(&self, names: Vec<String>) -> Result<()> {
        let Some(first) = names.first().cloned() else { return Ok(()) };
        self.check_writable(&first)?;
        let store = match &self.backend {
            Backend::Objects(store) => store,
            Backend::Directory(directory) => return directory.delete_all(names).await,
        };
        let paths: Vec<_> = names.into_iter().map(|name| Ok(Path::from(name))).collect();
        let mut results = store.delete_stream(stream::iter(paths).boxed());
        while let Some(result) = results.next().await {
            match result {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                // Some servers report an absent object as an error of a bulk deletion.
                Err(error) if error.to_string().contains("NoSuchKey") => {}
                Err(error) => return Err(self.error("delete", &first, &error)),
            }
        }
        Ok(())
    }

    /// Makes the entries of a folder durable, including those that another process created.
    pub async fn sync_folder(&self, folder: &str) -> Result<()> {
        let Backend::Directory(directory) = &self.backend else { return Ok(()) };
        directory.sync_folder(folder).await
    }

    /// Visits each object below a folder, in no particular order.
    pub async fn scan(&self, folder: &str, mut visit: impl FnMut(Entry)) -> Result<()> {
        if let Some(past) = &self.past {
            // In ASCII, `0` follows `/`.
            for (name, versions) in past.range(format!("{folder}/")..format!("{folder}0")) {
                visit(Entry::of_version(name, &versions[0]));
            }
            return Ok(());
        }
        let store = match &self.backend {
            Backend::Objects(store) => store,
            Backend::Directory(directory) => return directory.scan(folder, visit).await,
        };
        let mut objects = store.list(Some(&Path::from(folder)));
        let mut count = 0;
        while let Some(object) = objects.next().await {
            count += 1;
            self.check_listed(folder, count)?;
            visit(object.map_err(|error| self.error("list", folder, &error))?.into());
        }
        Ok(())
    }

    fn check_listed(&self, folder: &str, count: usize) -> Result<()> {
        if count <= LISTED_MAX {
            return Ok(());
        }
        Err(Error::Invalid(format!(
            "the server lists more than {LISTED_MAX} objects in the folder {folder} of {}. Check the server, or \
             divide the backups among several repositories",
            self.url
        )))
    }

    /// The objects below a folder, sorted by name.
    pub async fn list(&self, folder: &str) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        self.scan(folder, |entry| entries.push(entry)).await?;
        entries.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(entries)
    }

    /// The objects in a folder whose names start with `prefix`, sorted by name. The storage skips the other objects.
    pub async fn list_starting_with(&self, folder: &str, prefix: &str) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        if let Some((s3, root)) = self.s3.as_ref().filter(|_| !self.is_past()) {
            let start = format!("{root}/{folder}/{prefix}");
            let mut options = PaginatedListOptions::default();
            loop {
                let page = s3.list_paginated(Some(start.trim_start_matches('/')), options.clone()).await;
                let page = page.map_err(|error| self.error("list", folder, &error))?;
                entries.extend(page.result.objects.into_iter().map(Entry::from));
                self.check_listed(folder, entries.len())?;
                options.page_token = page.page_token.filter(|token| !token.is_empty());
                if options.page_token.is_none() {
                    break;
                }
            }
        } else if let Backend::Directory(directory) = &self.backend {
            entries = directory.list(folder, prefix).await?.files;
        } else {
            entries = self.list(folder).await?;
            entries.retain(|entry| entry.name.starts_with(prefix));
        }
        entries.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(entries)
    }

    /// The sorted names of the objects in a folder that start with `prefix`.
    pub async fn names(&self, folder: &str, prefix: &str) -> Result<Vec<String>> {
        let entries = self.list(folder).await?;
        Ok(entries.into_iter().map(|entry| entry.name).filter(|name| name.starts_with(prefix)).collect())
    }

    /// The names of the objects and folders at the top level, without the probes that a crash has left.
    pub async fn top_level(&self) -> Result<Vec<String>> {
        let store = match &self.backend {
            Backend::Objects(store) => store,
            Backend::Directory(directory) => {
                let top = directory.list("", "").await?;
                return Ok(top.files.into_iter().map(|file| file.name).chain(top.folders).collect());
            }
        };
        let result = store.list_with_delimiter(None).await;
        let result = result.map_err(|error| self.error("list", "the top level", &error))?;
        let objects = result.objects.into_iter().map(|object| object.location);
        Ok(objects
            .chain(result.common_prefixes)
            .map(String::from)
            .filter(|name| !name.is_empty() && !name.starts_with(PROBE_PREFIX))
            .collect())
    }
}
