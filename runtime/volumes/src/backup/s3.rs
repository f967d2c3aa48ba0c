//! A repository in an S3 bucket.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use jiff::{SignedDuration, Timestamp};
use md5::{Digest, Md5};
use reqwest::Method;
use rustic_core::FileType;
use rusty_s3::actions::ListObjectsV2;
use rusty_s3::{Bucket, Credentials, S3Action};
use skep_image::Environment;

use super::backend::lock;
use super::s3_address::parse_url;
use super::s3_http::{HttpClient, Request, Response};
use super::secrets::Account;
use super::store::{CONFIG, Object, Store, parse_object_name};
use crate::error::{Error, Result};

const SIGNATURE_LIFETIME: Duration = Duration::from_secs(3600);
/// A rejected request is signed again with the server's time if the clocks differ by more than this.
const CLOCK_TOLERANCE: SignedDuration = SignedDuration::from_mins(1);

pub(super) struct S3Store {
    url: String,
    bucket: Bucket,
    /// The prefix of all object keys. It is empty or ends with a slash.
    prefix: String,
    credentials: Option<Credentials>,
    client: HttpClient,
    /// How far the server's clock is ahead.
    clock_offset: Mutex<SignedDuration>,
    /// The server's ETags are not MD5 digests, as with some kinds of encryption.
    has_opaque_etags: AtomicBool,
}

impl S3Store {
    pub(super) fn new(url: &str, account: Account, environment: &Environment) -> Result<Self> {
        let (bucket, prefix) = parse_url(url, &account)?;
        let client = HttpClient::new(bucket.base_url().authority(), environment)?;
        Ok(Self {
            url: url.to_owned(),
            bucket,
            prefix,
            credentials: account.credentials,
            client,
            clock_offset: Mutex::default(),
            has_opaque_etags: false.into(),
        })
    }

    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    #[expect(clippy::disallowed_methods, reason = "S3 signatures need the real time")]
    fn send<'a>(
        &self,
        method: Method,
        action: &impl S3Action<'a>,
        headers: &[(&'static str, String)],
        body: &Bytes,
    ) -> Result<Response> {
        let send_at = |time: Timestamp| {
            // rusty-s3 uses another version of jiff.
            let time = std::time::SystemTime::from(time).try_into().unwrap_or_default();
            let url = action.sign_with_time(SIGNATURE_LIFETIME, &time);
            self.client.send(&Request { method: method.clone(), url, headers, body })
        };
        let time = Timestamp::now().checked_add(*lock(&self.clock_offset)).unwrap_or_default();
        let response = send_at(time)?;
        match response.date() {
            Some(date) if matches!(response.status, 400..=403) && date.duration_since(time).abs() > CLOCK_TOLERANCE => {
                *lock(&self.clock_offset) = date.duration_since(Timestamp::now());
                send_at(date)
            }
            _ => Ok(response),
        }
    }

    fn request_page(&self, directory: &str, token: Option<&str>) -> Result<Response> {
        let mut action = self.bucket.list_objects_v2(self.credentials.as_ref());
        action.with_prefix(self.key(directory) + "/");
        if let Some(token) = token {
            action.with_continuation_token(token);
        }
        self.send(Method::GET, &action, &[], &Bytes::new())
    }

    fn put(&self, name: &str, data: &Bytes, digest: [u8; 16], is_conditional: bool) -> Result<Response> {
        let (key, checksum) = (self.key(name), BASE64_STANDARD.encode(digest));
        let mut action = self.bucket.put_object(self.credentials.as_ref(), &key);
        action.headers_mut().insert("content-md5", checksum.clone());
        let mut headers = vec![("content-md5", checksum)];
        headers.extend(is_conditional.then(|| ("if-none-match", "*".to_owned())));
        self.send(Method::PUT, &action, &headers, data)
    }

    /// Some servers ignore `Content-MD5`, so an object whose ETag does not confirm the digest is read back.
    fn confirm_write(&self, name: &str, data: &Bytes, digest: [u8; 16], response: Response) -> Result<()> {
        let etag = response.header("etag").map(|etag| u128::from_str_radix(etag.trim_matches('"'), 16));
        self.check_response("write to", response)?;
        if etag == Some(Ok(u128::from_be_bytes(digest)))
            || (etag.is_some() && self.has_opaque_etags.load(Ordering::Relaxed))
        {
            return Ok(());
        }
        if self.read(name, None)?.as_ref() == Some(data) {
            self.has_opaque_etags.fetch_or(etag.is_some(), Ordering::Relaxed);
            return Ok(());
        }
        // Delete the corrupted S3 object, unless it is the repository's `config`, which another node may have written concurrently. A
        // failed deletion is harmless: nothing references the object yet, and `backup check` will find it.
        if name != CONFIG {
            self.remove(name).ok();
        }
        Err(Error::retryable(format!(
            "cannot write to the backup repository {}: the server did not store {name} as it was sent; check the server and the network",
            self.url
        )))
    }

    /// Returns the body of a successful response, or an error that explains the failure.
    fn check_response(&self, action: &str, response: Response) -> Result<Bytes> {
        if response.is_success() {
            return Ok(response.body);
        }
        let message = format!("cannot {action} the backup repository {}: {}", self.url, self.explain(&response));
        Err(if response.is_transient() { Error::retryable(message) } else { Error::new(message) })
    }

    fn explain(&self, response: &Response) -> String {
        let region = response.header("x-amz-bucket-region").or(response.error_field("Region"));
        if let (301 | 307 | 400, Some(region)) = (response.status, region)
            && region != self.bucket.region()
        {
            return format!(
                "the bucket is in the region {region}; use that region's host, and set AWS_DEFAULT_REGION in the credentials"
            );
        }
        let has_token = self.credentials.as_ref().is_some_and(|credentials| credentials.token().is_some());
        let (cause, remedy) = match (response.status, response.code()) {
            _ if response.is_throttled() => ("the server limits the request rate", "try again later"),
            (507, _) | (_, "QuotaExceeded" | "XMinioAdminBucketQuotaExceeded") => {
                ("the store is full", "free some space or raise the quota")
            }
            (_, "RequestTimeTooSkewed") => ("this host's clock differs from the server's", "set the time"),
            (_, "BadDigest") => ("the data was corrupted on its way", "check the network and any proxy"),
            (_, "SecondLevelDomainForbidden" | "PathStyleDomainForbidden" | "VirtualHostDomainRequired") => {
                ("the server needs virtual-host addresses", "set AWS_S3_ADDRESSING_STYLE=virtual in the credentials")
            }
            (
                _,
                "ExpiredToken" | "InvalidToken" | "InvalidTokenId" | "TokenRefreshRequired" | "SecurityTokenExpired",
            ) => ("the session token has expired or is invalid", "skep cannot renew it, so replace the credentials"),
            (_, "InvalidObjectState") => {
                ("an object is in archive storage", "retrieve it, and remove the bucket's lifecycle rule")
            }
            (_, "ObjectLocked" | "ObjectLockedByBucketPolicy" | "RetentionPolicyNotMet" | "FileImmutable") => {
                ("the bucket's retention rule protects an object", "use Object Lock with versioning instead")
            }
            (_, "NoSuchBucket") => ("the bucket does not exist", "check the URL"),
            (_, "SignatureDoesNotMatch") => ("access denied", "check the secret key and the region in the credentials"),
            (401 | 403, _) if self.credentials.is_none() => {
                ("access denied", "the bucket needs credentials, and skep does not use instance roles")
            }
            (401 | 403, _) if has_token => {
                ("access denied", "check the credentials' permissions, and whether their session token has expired")
            }
            (401 | 403, _) => ("access denied", "check the credentials and their permissions"),
            _ => ("the request failed", "check the URL and the server's log"),
        };
        let status = format!("HTTP {} {}", response.status, response.code());
        format!("{cause} ({}); {remedy}", status.trim_end())
    }
}

/// Gives a listing the only XML namespace that rusty-s3 accepts. Google Cloud Storage sends another, and some servers send none.
fn with_amazon_namespace(listing: &[u8]) -> String {
    let text = String::from_utf8_lossy(listing);
    let Some((_, root)) = text.split_once("<ListBucketResult") else { return text.into_owned() };
    let (attributes, content) = root.split_once('>').unwrap_or_default();
    let end = if attributes.ends_with('/') { "/>" } else { ">" };
    format!(r#"<ListBucketResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/"{end}{content}"#)
}

impl Store for S3Store {
    fn url(&self) -> &str {
        &self.url
    }

    fn create(&self) -> Result<()> {
        // Check whether the bucket exists first, because credentials for an existing bucket often lack permission to create buckets.
        let empty_body = &Bytes::new();
        if self.send(Method::HEAD, &self.bucket.head_bucket(self.credentials.as_ref()), &[], empty_body)?.status != 404
        {
            return Ok(());
        }
        let response = match self.credentials.as_ref().map(|credentials| self.bucket.create_bucket(credentials)) {
            Some(action) => self.send(Method::PUT, &action, &[], &action.body().into())?,
            None => self.send(Method::PUT, &self.bucket.put_object(None, ""), &[], empty_body)?,
        };
        if matches!(response.code(), "BucketAlreadyOwnedByYou" | "BucketAlreadyExists") {
            return Ok(());
        }
        self.check_response("create the bucket of", response).map(drop)
    }

    fn list_in(&self, directory: &str) -> Result<Vec<Object>> {
        let invalid_listing_error = || {
            Error::new(format!(
                "cannot list the backup repository {}: the response is not a valid S3 listing; check the URL",
                self.url
            ))
        };
        let (mut objects, mut token, mut seen_tokens) = (Vec::new(), None::<String>, HashSet::new());
        while seen_tokens.insert(token.clone()) {
            let body = self.check_response("list", self.request_page(directory, token.as_deref())?)?;
            let listing_page =
                ListObjectsV2::parse_response(&with_amazon_namespace(&body)).map_err(|_| invalid_listing_error())?;
            for object in listing_page.contents {
                let name = object.key.strip_prefix(&self.prefix);
                let Some(id) = name.and_then(|name| parse_object_name(directory, name)) else { continue };
                objects.push(Object {
                    id,
                    size: object.size.unwrap_or(0),
                    modified: object.last_modified.and_then(|time| time.parse().ok()),
                    is_archived: matches!(object.storage_class.as_deref(), Some("GLACIER" | "DEEP_ARCHIVE")),
                });
            }
            token = listing_page.next_continuation_token;
            if token.is_none() {
                return Ok(objects);
            }
        }
        Err(invalid_listing_error())
    }

    fn now(&self) -> Result<Timestamp> {
        let response = self.request_page(FileType::Key.dirname(), None)?;
        let date = response.date();
        self.check_response("list", response)?;
        date.ok_or_else(|| {
            Error::new(format!(
                "the server of the backup repository {} sends no Date header: check any proxy before it",
                self.url
            ))
        })
    }

    fn read(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        let key = self.key(name);
        let action = self.bucket.get_object(self.credentials.as_ref(), &key);
        let range_header =
            range.as_ref().map(|range| ("range", format!("bytes={}-{}", range.start, range.end.saturating_sub(1))));
        let response = self.send(Method::GET, &action, range_header.as_slice(), &Bytes::new())?;
        match (response.status, range) {
            (404, _) if name == CONFIG || response.is_missing_object() => Ok(None),
            (416, _) => Ok(Some(Bytes::new())),
            // The server has ignored the range.
            (200, Some(range)) if response.is_success() => {
                let [start, end] =
                    [range.start, range.end].map(|byte_offset| response.body.len().min(byte_offset as usize));
                Ok(Some(Bytes::copy_from_slice(&response.body[start..end])))
            }
            _ => self.check_response("read", response).map(Some),
        }
    }

    fn write(&self, name: &str, data: &Bytes) -> Result<()> {
        let digest: [u8; 16] = Md5::digest(data).into();
        if name == CONFIG {
            // Not every server has conditional writes: some ignore the header, and some refuse it.
            if self.read(CONFIG, None)?.is_some() {
                return Ok(());
            }
            let response = self.put(name, data, digest, true)?;
            match response.status {
                412 => return Ok(()),
                400 | 501 if !response.is_transient() => {}
                _ => return self.confirm_write(name, data, digest, response),
            }
        }
        self.confirm_write(name, data, digest, self.put(name, data, digest, false)?)
    }

    fn remove(&self, name: &str) -> Result<()> {
        // Delete without a version ID, so that a bucket with Object Lock accepts the request and keeps the locked version.
        let key = self.key(name);
        let action = self.bucket.delete_object(self.credentials.as_ref(), &key);
        let response = self.send(Method::DELETE, &action, &[], &Bytes::new())?;
        if response.is_missing_object() { Ok(()) } else { self.check_response("delete from", response).map(drop) }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    use super::*;

    /// A store whose server gives these responses in turn. `REQUEST` in a body becomes the request line.
    fn scripted_store(responses: Vec<(u16, String)>) -> S3Store {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("s3:http://{}/bucket", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            for (status, body) in responses {
                let (mut stream, _) = listener.accept().unwrap();
                let head: Vec<_> = BufReader::new(&stream)
                    .lines()
                    .map(|line| line.unwrap())
                    .take_while(|line| !line.is_empty())
                    .collect();
                let body = body.replace("REQUEST", &head[0]);
                write!(
                    stream,
                    "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
                    body.len()
                )
                .unwrap();
            }
        });
        let account = Account { credentials: Some(Credentials::new("key", "secret")), ..Account::default() };
        S3Store::new(&url, account, &Environment::default()).unwrap()
    }

    #[test]
    fn s3_rejections_are_explained_without_signed_url() {
        for (status, expected) in
            [(403, "access denied"), (507, "is full"), (400, "region eu-west-1"), (418, "HTTP 418 Refused")]
        {
            let body = "<Error><Code>Refused</Code><Message>REQUEST</Message><Region>eu-west-1</Region></Error>";
            let error = scripted_store(vec![(status, body.into())]).read(CONFIG, None).unwrap_err();
            let message = error.to_string();
            assert!(message.contains(expected) && !message.contains("X-Amz") && !error.is_retryable(), "{message}");
        }
    }

    #[test]
    fn s3_provider_errors_name_their_remedy() {
        for (status, code, expected) in [
            (403, "SecondLevelDomainForbidden", "AWS_S3_ADDRESSING_STYLE=virtual"),
            (400, "ExpiredToken", "cannot renew"),
            (403, "InvalidObjectState", "lifecycle rule"),
            (404, "NoSuchBucket", "bucket does not exist"),
            (404, "", "HTTP 404"),
            (200, "AccessDenied", "HTTP 200 AccessDenied"),
        ] {
            let body = format!("<?xml version=\"1.0\"?>\n<Error><Code>{code}</Code></Error>");
            let store = scripted_store(vec![(status, body); 3]);
            for result in [store.read("a", Some(0..1)).map(drop), store.remove("a"), store.write("a", &Bytes::new())] {
                assert!(result.unwrap_err().to_string().contains(expected), "{code}");
            }
        }
    }

    #[test]
    fn s3_listing_may_have_any_xml_namespace() {
        let count = |body: String| scripted_store(vec![(200, body)]).list(FileType::Key).map(|keys| keys.len()).ok();
        let object = format!("<Contents><Key>keys/{}</Key><Size>1</Size></Contents>", "a".repeat(64));
        for namespace in ["", " xmlns='http://doc.s3.amazonaws.com/2006-03-01'"] {
            let root = format!("<?xml version='1.0' encoding='UTF-8'?><ListBucketResult{namespace}");
            assert_eq!(count(format!("{root}>{object}</ListBucketResult>")), Some(1), "{namespace}");
            assert_eq!(count(format!("{root}/>")), Some(0), "{namespace}");
        }
        assert_eq!(count("<html></html>".into()), None);
    }

    #[test]
    fn s3_listing_follows_pages_and_retries_server_errors() {
        let page = |digit: &str, next: &str| {
            let object = format!("<Contents><Key>keys/{}</Key><Size>1</Size></Contents>", digit.repeat(64));
            (
                200,
                format!(
                    "<ListBucketResult xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">{object}{next}</ListBucketResult>"
                ),
            )
        };
        let next = "<NextContinuationToken>t</NextContinuationToken>";
        let store = scripted_store(vec![page("a", next), (503, String::new()), page("b", "")]);
        assert_eq!(store.list(FileType::Key).unwrap().len(), 2);
        assert!(scripted_store(vec![page("a", next), page("a", next)]).list(FileType::Key).is_err());
    }
}
