//! A repository in an S3 bucket.

use std::collections::HashSet;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use reqwest::{Method, Url};
use rustic_core::{FileType, Id};
use rusty_s3::actions::ListObjectsV2;
use rusty_s3::{Bucket, Credentials, S3Action, UrlStyle};
use skep_image::Environment;

use super::s3_http::{HttpClient, Request, Response};
use super::secrets::Account;
use super::store::{CONFIG, Store, listed_object, object_name};
use crate::error::{Error, Result};

const SIGNATURE_LIFETIME: Duration = Duration::from_secs(3600);
const DEFAULT_REGION: &str = "us-east-1";

pub(super) struct S3Store {
    url: String,
    bucket: Bucket,
    /// Empty, or ends with a slash.
    prefix: String,
    credentials: Option<Credentials>,
    client: HttpClient,
}

/// The bucket and the prefix. The error does not quote the URL, which may hold a password.
fn parse_url(url: &str, region: Option<&str>) -> Result<(Bucket, String)> {
    let parse = || {
        let rest = url
            .strip_prefix("s3:")
            .filter(|rest| !rest.contains(['?', '#', '\\']) && !rest.contains(char::is_control))?;
        let (scheme, rest) = rest.split_once("://").unwrap_or(("https", rest.strip_prefix("//").unwrap_or(rest)));
        let (authority, path) = rest.split_once('/').filter(|(authority, _)| !authority.contains('@'))?;
        let endpoint = Url::parse(&format!("{scheme}://{authority}")).ok()?;
        let names: Vec<&str> = path.split('/').filter(|name| !matches!(*name, "" | ".")).collect();
        let (bucket, prefix) = names.split_first().filter(|_| !names.contains(&".."))?;
        let region = region.or(region_in_host(endpoint.host_str()?)).unwrap_or(DEFAULT_REGION).to_owned();
        let bucket = Bucket::new(endpoint, UrlStyle::Path, (*bucket).to_owned(), region).ok()?;
        Some((bucket, prefix.iter().flat_map(|name| [*name, "/"]).collect()))
    };
    parse().ok_or_else(|| {
        Error::new("invalid backup repository URL: use s3:https://HOST/BUCKET[/PREFIX], without a user or a query, or an absolute directory")
    })
}

fn region_in_host(host: &str) -> Option<&str> {
    let (_, region) = host.strip_suffix(".amazonaws.com")?.rsplit_once('.')?;
    Some(region)
}

impl S3Store {
    pub(super) fn new(url: &str, account: Account, environment: &Environment) -> Result<Self> {
        let (bucket, prefix) = parse_url(url, account.region.as_deref())?;
        let client = HttpClient::new(bucket.base_url().authority(), environment)?;
        Ok(Self { url: url.to_owned(), bucket, prefix, credentials: account.credentials, client })
    }

    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    fn request_page(&self, kind: FileType, token: Option<&str>) -> Result<Response> {
        let mut action = self.bucket.list_objects_v2(self.credentials.as_ref());
        action.with_prefix(self.key(kind.dirname()) + "/");
        if let Some(token) = token {
            action.with_continuation_token(token);
        }
        self.client.send(&Request::new(Method::GET, action.sign(SIGNATURE_LIFETIME)))
    }

    /// Returns the body of a successful response, and explains any other.
    fn check_response(&self, action: &str, response: Response) -> Result<Bytes> {
        if response.is_success() {
            return Ok(response.body);
        }
        let status = format!("HTTP {} {}", response.status, response.code());
        let status = status.trim_end();
        let region = response.region.as_deref().or(response.error_field("Region"));
        let reason = match (response.status, response.code(), region) {
            (301 | 307 | 400, _, Some(region)) if region != self.bucket.region() => {
                format!(
                    "the bucket is in the region {region}; use that region's host, and set AWS_DEFAULT_REGION in the credentials"
                )
            }
            (507, ..) | (_, "QuotaExceeded" | "XMinioAdminBucketQuotaExceeded", _) => {
                format!("the store is full ({status}); free some space or raise the quota")
            }
            (_, "RequestTimeTooSkewed", _) => "this host's clock differs from the server's; set the time".to_owned(),
            (401 | 403, ..) if self.credentials.is_none() => {
                format!("access denied ({status}); the bucket needs credentials")
            }
            (401 | 403, ..) | (_, "ExpiredToken" | "InvalidToken", _) => {
                format!("access denied ({status}); check the credentials, their permissions and this host's clock")
            }
            _ => format!("the server answered {status}; check the URL and the server's log"),
        };
        let message = format!("cannot {action} the backup repository {}: {reason}", self.url);
        Err(if response.is_transient() { Error::retryable(message) } else { Error::new(message) })
    }
}

impl Store for S3Store {
    fn url(&self) -> &str {
        &self.url
    }

    fn create(&self) -> Result<()> {
        // Credentials for an existing bucket often may not create one.
        let url = self.bucket.head_bucket(self.credentials.as_ref()).sign(SIGNATURE_LIFETIME);
        if self.client.send(&Request::new(Method::HEAD, url))?.status != 404 {
            return Ok(());
        }
        let (url, body) = match self.credentials.as_ref().map(|credentials| self.bucket.create_bucket(credentials)) {
            Some(action) => (action.sign(SIGNATURE_LIFETIME), action.body()),
            None => (self.bucket.base_url().clone(), String::new()),
        };
        let response = self.client.send(&Request { body: &[body.into()], ..Request::new(Method::PUT, url) })?;
        if matches!(response.code(), "BucketAlreadyOwnedByYou" | "BucketAlreadyExists") {
            return Ok(());
        }
        self.check_response("create the bucket of", response).map(drop)
    }

    fn list(&self, kind: FileType) -> Result<Vec<(Id, u32)>> {
        let invalid = || {
            Error::new(format!(
                "cannot list the backup repository {}: the response is not a valid S3 listing; check the URL",
                self.url
            ))
        };
        let (mut objects, mut token, mut seen_tokens) = (Vec::new(), None::<String>, HashSet::new());
        while seen_tokens.insert(token.clone()) {
            let body = self.check_response("list", self.request_page(kind, token.as_deref())?)?;
            let page = ListObjectsV2::parse_response(&String::from_utf8_lossy(&body)).map_err(|_| invalid())?;
            for object in page.contents {
                // Another repository may have a prefix below ours.
                let listed = listed_object(&object.key, object.size.unwrap_or(0));
                objects.extend(listed.filter(|(id, _)| object.key == self.key(&object_name(kind, id))));
            }
            token = page.next_continuation_token;
            if token.is_none() {
                return Ok(objects);
            }
        }
        Err(invalid())
    }

    fn read(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        let url = self.bucket.get_object(self.credentials.as_ref(), &self.key(name)).sign(SIGNATURE_LIFETIME);
        let header =
            range.as_ref().map(|range| ("range", format!("bytes={}-{}", range.start, range.end.saturating_sub(1))));
        let response = self.client.send(&Request { header, ..Request::new(Method::GET, url) })?;
        match (response.status, range) {
            (404, _) => Ok(None),
            (416, _) => Ok(Some(Bytes::new())),
            // The server has ignored the range.
            (200, Some(range)) => {
                let [start, end] = [range.start, range.end].map(|at| response.body.len().min(at as usize));
                Ok(Some(Bytes::copy_from_slice(&response.body[start..end])))
            }
            _ => self.check_response("read", response).map(Some),
        }
    }

    fn write(&self, name: &str, parts: &[Bytes]) -> Result<()> {
        let url = self.bucket.put_object(self.credentials.as_ref(), &self.key(name)).sign(SIGNATURE_LIFETIME);
        let put = |header| self.client.send(&Request { method: Method::PUT, url: url.clone(), header, body: parts });
        if name == CONFIG {
            // Not every server has conditional writes: some ignore the header, and some refuse it.
            if self.read(CONFIG, None)?.is_some() {
                return Ok(());
            }
            let response = put(Some(("if-none-match", "*".to_owned())))?;
            match response.status {
                412 => return Ok(()),
                400 | 501 if !response.is_transient() => {}
                _ => return self.check_response("write to", response).map(drop),
            }
        }
        self.check_response("write to", put(None)?).map(drop)
    }

    fn remove(&self, name: &str) -> Result<()> {
        let url = self.bucket.delete_object(self.credentials.as_ref(), &self.key(name)).sign(SIGNATURE_LIFETIME);
        let response = self.client.send(&Request::new(Method::DELETE, url))?;
        if response.status == 404 { Ok(()) } else { self.check_response("delete from", response).map(drop) }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn urls_are_parsed_as_by_restic() {
        for (url, expected) in [
            ("s3:host/b", ("https://host/b/", "", "us-east-1")),
            ("s3:http://[::1]:9000/b//p/q/", ("http://[::1]:9000/b/", "p/q/", "us-east-1")),
            ("s3:s3.eu-west-1.amazonaws.com/b/p", ("https://s3.eu-west-1.amazonaws.com/b/", "p/", "eu-west-1")),
        ] {
            let (bucket, prefix) = parse_url(url, None).unwrap();
            assert_eq!((bucket.base_url().as_str(), prefix.as_str(), bucket.region()), expected);
        }
        for url in [
            "",
            "relative/path",
            "s3:host",
            "s3:host/",
            "s3:/b",
            "s3:ftp://h/b",
            "s3:h/b/../c",
            "s3:https://u:hunter2@h/b",
        ] {
            assert!(!parse_url(url, None).unwrap_err().to_string().contains("hunter2"));
        }
    }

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
        let account = Account { credentials: Some(Credentials::new("key", "secret")), region: None };
        S3Store::new(&url, account, &Environment::default()).unwrap()
    }

    #[test]
    fn refusals_are_explained_without_the_signed_url() {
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
    fn listing_follows_pages_and_retries_server_errors() {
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
