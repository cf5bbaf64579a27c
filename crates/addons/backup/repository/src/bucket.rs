//! The S3 requests about Object Lock and object versions, which `object_store` does not offer.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use md5::{Digest, Md5};
use object_store::aws::{AwsAuthorizer, AwsCredential};
use object_store::client::{HttpClient, HttpRequest};
use object_store::path::Path;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::error::{Error, Obstacle, Result};
use crate::http::describe_response;
use crate::loophole::{Loophole, PROBE_SIZE};

/// The characters that S3's signatures expect to be escaped in a query.
const QUERY: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const PATH: &AsciiSet = &QUERY.remove(b'/');
/// The pauses between the retries double from 100 ms, and add up to 13 seconds.
const RETRIES: u32 = 7;
/// In the other mode, `GOVERNANCE`, credentials with enough permissions can lift a lock.
const MODE: &str = "COMPLIANCE";

/// The part of a bucket that holds one repository.
pub(crate) struct Bucket {
    pub client: HttpClient,
    pub credential: AwsCredential,
    pub region: String,
    /// The HTTP URL of the bucket.
    pub address: String,
    pub prefix: Path,
    /// The repository's URL, for errors.
    pub location: String,
}

/// One version of an object.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Version {
    key: String,
    pub version_id: String,
    pub size: u64,
    #[serde(rename = "LastModified", deserialize_with = "date")]
    pub modified_ms: i64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Versions {
    #[serde(default)]
    version: Vec<Version>,
    is_truncated: bool,
    #[serde(default)]
    next_key_marker: String,
    #[serde(default)]
    next_version_id_marker: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Retention {
    mode: String,
    #[serde(deserialize_with = "date")]
    retain_until_date: i64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Tagging {
    tag_set: TagSet,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TagSet {
    #[serde(default)]
    tag: Vec<Tag>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Tag {
    key: String,
    #[serde(default)]
    value: String,
}

fn contains_tag(xml: &str, (key, value): (&str, &str)) -> bool {
    quick_xml::de::from_str::<Tagging>(xml)
        .is_ok_and(|tagging| tagging.tag_set.tag.iter().any(|tag| tag.key == key && tag.value == value))
}

/// Whether the server rejects such a request as a rule, and not because of a condition that can pass.
fn is_refusal((status, body): &Response) -> bool {
    *status == 404
        || matches!(Obstacle::of(&format!("code: {status}: {body}")), Obstacle::Denied | Obstacle::Rejected)
}

fn date<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<i64, D::Error> {
    let time =
        humantime::parse_rfc3339(&String::deserialize(deserializer)?).map_err(serde::de::Error::custom)?;
    i64::try_from(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis())
        .map_err(serde::de::Error::custom)
}

type Response = (u16, String);
type Header = (&'static str, &'static str);

impl Bucket {
    fn key(&self, name: &str) -> String {
        if self.prefix.as_ref().is_empty() { name.into() } else { format!("{}/{name}", self.prefix) }
    }

    /// Sends a GET request, or a PUT request if there is a body.
    async fn send_once(
        &self,
        target: &str,
        body: &str,
        header: Option<Header>,
    ) -> Result<Response, Box<dyn std::error::Error + Send + Sync>> {
        let mut request = HttpRequest::new(Bytes::from(body.to_owned()).into());
        *request.uri_mut() = format!("{}{target}", self.address).parse()?;
        if !body.is_empty() {
            *request.method_mut() = "PUT".parse()?;
            request.headers_mut().insert("content-md5", BASE64_STANDARD.encode(Md5::digest(body)).parse()?);
        }
        if let Some((name, value)) = header {
            request.headers_mut().insert(name, value.parse()?);
        }
        AwsAuthorizer::new(&self.credential, "s3", &self.region).try_authorize(&mut request, None)?;
        let response = self.client.execute(request).await?;
        let status = response.status().as_u16();
        Ok((status, String::from_utf8_lossy(&response.into_body().bytes().await?).into()))
    }

    /// The status is 0 if the server did not answer.
    async fn send(&self, target: &str, body: &str) -> Response {
        self.send_with(target, body, None).await
    }

    async fn send_with(&self, target: &str, body: &str, header: Option<Header>) -> Response {
        let mut retry = 0;
        loop {
            let response = self.send_once(target, body, header).await.unwrap_or_else(|error| {
                let causes = std::iter::successors(error.source(), |cause| cause.source());
                (0, causes.last().map_or_else(|| error.to_string(), ToString::to_string))
            });
            if retry == RETRIES || !matches!(response.0, 0 | 429 | 500 | 502..=504) {
                return response;
            }
            tokio::time::sleep(Duration::from_millis(100 << retry)).await;
            retry += 1;
        }
    }

    fn error(&self, action: &'static str, object: &str, (status, reason): Response) -> Error {
        let location = self.location.clone();
        let reason = if status == 0 { reason } else { describe_response(&status.to_string(), &reason) };
        match Obstacle::of(&reason) {
            Obstacle::Denied => Error::Denied { location, object: object.into(), reason },
            _ => Error::Storage { location, action, object: object.into(), reason },
        }
    }

    async fn get<T: DeserializeOwned>(&self, object: &str, target: &str) -> Result<T> {
        let result = match self.send(target, "").await {
            (200, xml) => quick_xml::de::from_str(&xml).map_err(|error| (200, error.to_string())),
            response => Err(response),
        };
        result.map_err(|response| self.error("read", object, response))
    }

    /// Whether the bucket has Object Lock.
    pub async fn can_lock(&self) -> Result<bool> {
        match self.send("?object-lock=", "").await {
            (200, xml) => Ok(xml.contains("<ObjectLockEnabled>Enabled<")),
            (404 | 405 | 501, xml) if !xml.contains("NoSuchBucket") => Ok(false),
            response => Err(self.error("read", "the bucket's Object Lock configuration", response)),
        }
    }

    /// Whether the bucket has a tag with this key and value, and the credentials may read it.
    pub async fn has_tag(&self, tag: (&str, &str)) -> Result<bool> {
        match self.send("?tagging=", "").await {
            (200, xml) => Ok(contains_tag(&xml, tag)),
            response if is_refusal(&response) => Ok(false),
            response => Err(self.error("read", "the bucket's tags", response)),
        }
    }

    /// Uploads a probe through a loophole. Returns false if the server refuses it.
    pub async fn probe(&self, name: &str, loophole: Loophole) -> Result<bool> {
        let target = format!("/{}{}", utf8_percent_encode(&self.key(name), PATH), loophole.query());
        let body = "\0".repeat(PROBE_SIZE);
        match self.send_with(&target, &body, Some(loophole.header())).await {
            (200, _) => Ok(true),
            response if is_refusal(&response) => Ok(false),
            response => Err(self.error("write", name, response)),
        }
    }

    /// Keeps the current version of an object from being deleted before `until_ms`, which is a whole second.
    pub async fn lock(&self, name: &str, until_ms: u64) -> Result<()> {
        let target = format!("/{}?retention=", utf8_percent_encode(&self.key(name), PATH));
        let body = format!(
            "<Retention xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\"><Mode>{MODE}</Mode>\
             <RetainUntilDate>{}</RetainUntilDate></Retention>",
            humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(until_ms))
        );
        let response = self.send(&target, &body).await;
        let suffices =
            |lock: Retention| lock.mode == MODE && lock.retain_until_date >= until_ms.cast_signed();
        match response.0 {
            200 | 204 => Ok(()),
            // 405 is the answer for a delete marker.
            404 | 405 => Err(Error::missing(name)),
            // The server refuses to shorten a lock that another backup has set.
            400 | 403 if self.get(name, &target).await.is_ok_and(suffices) => Ok(()),
            _ => Err(self.error("set", &format!("the retention of {name}"), response)),
        }
    }

    /// The versions of each object from new to old, by name. Delete markers are ignored.
    pub async fn versions(&self) -> Result<BTreeMap<String, Vec<Version>>> {
        let escape = |text: &str| utf8_percent_encode(text, QUERY).to_string();
        let prefix = self.key("");
        let mut found = BTreeMap::<String, Vec<Version>>::new();
        let mut markers = String::new();
        loop {
            let target = format!("?versions=&prefix={}{markers}", escape(&prefix));
            let page: Versions = self.get("the versions of the objects", &target).await?;
            // The versions of an object are listed from new to old.
            for version in page.version {
                if let Some(name) = version.key.strip_prefix(&prefix) {
                    found.entry(name.to_owned()).or_default().push(version);
                }
            }
            if !page.is_truncated {
                return Ok(found);
            }
            markers = format!("&key-marker={}", escape(&page.next_key_marker));
            if !page.next_version_id_marker.is_empty() {
                markers += &format!("&version-id-marker={}", escape(&page.next_version_id_marker));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_passing_fault_does_not_count_as_a_closed_loophole() {
        for (status, body, expected) in [
            (403, "Forbidden", true),
            (400, "InvalidArgument", true),
            (501, "NotImplemented", true),
            (0, "connection refused", false),
            (503, "SlowDown", false),
            (400, "RequestTimeout", false),
            (400, "XMinioAdminBucketQuotaExceeded", false),
            (403, "RequestTimeTooSkewed", false),
        ] {
            assert_eq!(is_refusal(&(status, body.into())), expected, "{body}");
        }
    }

    #[test]
    fn a_tag_needs_both_its_key_and_its_value() {
        let xml = "<Tagging><TagSet><Tag><Key>a</Key><Value>x</Value></Tag>\
                   <Tag><Key>b</Key><Value>y</Value></Tag></TagSet></Tagging>";
        assert!(contains_tag(xml, ("b", "y")));
        assert!(!contains_tag(xml, ("a", "y")));
    }
}
