//! A mock of an S3 bucket with Object Lock. As AWS does, it verifies signatures, their times, and the checksum of every upload.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};

use base64::prelude::{BASE64_STANDARD, Engine};
use jiff::{SignedDuration, Timestamp};
use md5::{Digest, Md5};
use ring::{digest, hmac};
use skep_image::Environment;

use crate::{Access, Repository};

const PAGE_OBJECTS: usize = 5;

pub(super) struct Request {
    pub(super) method: String,
    /// The object's key, or the prefix of a listing.
    pub(super) key: String,
    pub(super) headers: BTreeMap<String, String>,
    pub(super) body: Vec<u8>,
    url: reqwest::Url,
}

/// The status, header lines and body.
pub(super) type Response = (u16, String, Vec<u8>);
type Hook = Arc<dyn Fn(&mut Request) -> Option<Response> + Send + Sync>;

#[derive(Clone, Default)]
pub(super) struct Bucket {
    pub(super) objects: BTreeMap<String, (Vec<u8>, Timestamp)>,
    pub(super) clock_offset: SignedDuration,
    /// The keys of the objects in archive storage.
    pub(super) archived: Vec<String>,
    hook: Option<Hook>,
}

#[derive(Clone)]
pub(super) struct S3Server {
    url: String,
    bucket: Arc<Mutex<Bucket>>,
}

impl S3Server {
    pub(super) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server =
            Self { url: format!("s3:http://{}/bucket", listener.local_addr().unwrap()), bucket: Arc::default() };
        let shared = server.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let server = shared.clone();
                std::thread::spawn(move || server.serve(&stream.unwrap()));
            }
        });
        server
    }

    pub(super) fn open(&self) -> Repository {
        let credentials = "AWS_ACCESS_KEY_ID=key\nAWS_SECRET_ACCESS_KEY=secret".into();
        let access = Access { url: self.url.clone(), password: "password".into(), credentials };
        Repository::open(&access, &Environment::default(), true).unwrap()
    }

    pub(super) fn bucket(&self) -> MutexGuard<'_, Bucket> {
        self.bucket.lock().unwrap()
    }

    pub(super) fn keys(&self, prefix: &str) -> Vec<String> {
        self.bucket().objects.keys().filter(|key| key.starts_with(prefix)).cloned().collect()
    }

    pub(super) fn pass_a_day(&self) {
        self.bucket().clock_offset += SignedDuration::from_hours(24);
    }

    /// The hook runs before each authenticated request. It may change the request, or answer it.
    pub(super) fn intercept(&self, hook: impl Fn(&mut Request) -> Option<Response> + Send + Sync + 'static) {
        self.bucket().hook = Some(Arc::new(hook));
    }

    fn serve(&self, mut stream: &TcpStream) -> Option<()> {
        let mut reader = BufReader::new(stream);
        loop {
            let mut request = read_request(&mut reader)?;
            let (hook, now) = {
                let bucket = self.bucket();
                (bucket.hook.clone(), bucket.now())
            };
            let early = refuse_signature(&request, now).or_else(|| hook?(&mut request));
            let (status, headers, body) = early.unwrap_or_else(|| self.bucket().answer(request));
            let (date, length) = (self.bucket().now().strftime("%a, %d %b %Y %T GMT"), body.len());
            let head = format!("HTTP/1.1 {status} X\r\ndate: {date}\r\ncontent-length: {length}\r\n{headers}\r\n");
            stream.write_all(&[head.into_bytes(), body].concat()).ok()?;
        }
    }
}

impl Bucket {
    fn now(&self) -> Timestamp {
        Timestamp::now() + self.clock_offset
    }

    fn answer(&mut self, request: Request) -> Response {
        match (request.method.as_str(), self.objects.get(&request.key)) {
            ("HEAD", _) => (200, String::new(), Vec::new()),
            ("GET", _) if request.parameter("list-type") == "2" => self.list(&request),
            ("GET", None) => error(404, "NoSuchKey"),
            ("GET", _) if self.archived.contains(&request.key) => error(403, "InvalidObjectState"),
            ("GET", Some((data, _))) => {
                let Some(range) = request.headers.get("range") else { return (200, String::new(), data.clone()) };
                let (first, last) = range.strip_prefix("bytes=").unwrap().split_once('-').unwrap();
                match data.get(first.parse().unwrap()..data.len().min(last.parse::<usize>().unwrap() + 1)) {
                    None | Some([]) => error(416, "InvalidRange"),
                    Some(part) => (206, String::new(), part.to_vec()),
                }
            }
            ("PUT", Some(_)) if request.headers.contains_key("if-none-match") => error(412, "PreconditionFailed"),
            ("PUT", _) if !request.headers.contains_key("content-length") => error(411, "MissingContentLength"),
            ("PUT", _) if !request.headers.contains_key("content-md5") => error(400, "InvalidRequest"),
            ("PUT", _) if request.headers["content-md5"] != checksum(&request.body) => error(400, "BadDigest"),
            ("PUT", _) => {
                let etag = format!("etag: \"{}\"\r\n", hex(&Md5::digest(&request.body)));
                self.objects.insert(request.key, (request.body, self.now()));
                (200, etag, Vec::new())
            }
            ("DELETE", _) if request.parameter("versionId").is_empty() => {
                self.objects.remove(&request.key);
                (204, String::new(), Vec::new())
            }
            _ => error(403, "AccessDenied"),
        }
    }

    fn list(&self, request: &Request) -> Response {
        let rest = self.objects.range(request.parameter("continuation-token")..);
        let mut objects = rest.filter(|(key, _)| key.starts_with(&request.key));
        let mut xml = "<ListBucketResult xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\">".to_owned();
        for (key, (data, time)) in objects.by_ref().take(PAGE_OBJECTS) {
            let (size, class) = (data.len(), if self.archived.contains(key) { "GLACIER" } else { "STANDARD" });
            xml += &format!(
                "<Contents><Key>{key}</Key><LastModified>{time:.3}</LastModified><Size>{size}</Size>\
                 <StorageClass>{class}</StorageClass></Contents>"
            );
        }
        if let Some((key, _)) = objects.next() {
            xml += &format!("<IsTruncated>true</IsTruncated><NextContinuationToken>{key}</NextContinuationToken>");
        }
        (200, String::new(), (xml + "</ListBucketResult>").into())
    }
}

impl Request {
    fn parameter(&self, name: &str) -> String {
        self.url.query_pairs().find(|(key, _)| key == name).map(|(_, value)| value.into_owned()).unwrap_or_default()
    }
}

fn read_request(reader: &mut BufReader<&TcpStream>) -> Option<Request> {
    let mut lines = reader.by_ref().lines().map_while(Result::ok);
    let first = lines.next()?;
    let [method, target, _] = first.split(' ').collect::<Vec<_>>()[..] else { return None };
    let headers: BTreeMap<String, String> =
        lines.map_while(|line| line.split_once(": ").map(|(name, value)| (name.into(), value.into()))).collect();
    let mut body = vec![0; headers.get("content-length").map_or(0, |length| length.parse().unwrap())];
    reader.read_exact(&mut body).ok()?;
    let url = reqwest::Url::parse(&format!("http://{}{target}", headers["host"])).unwrap();
    let request = Request { method: method.into(), key: String::new(), headers, body, url };
    Some(Request { key: request.parameter("prefix") + request.url.path().strip_prefix("/bucket/")?, ..request })
}

fn refuse_signature(request: &Request, now: Timestamp) -> Option<Response> {
    let [date, credential, signed, expires, signature] =
        ["Date", "Credential", "SignedHeaders", "Expires", "Signature"]
            .map(|name| request.parameter(&format!("X-Amz-{name}")));
    let age = now.duration_since(date.parse().unwrap()).as_secs();
    let must_be_signed =
        |name: &&String| name.starts_with("x-amz-") || ["host", "content-md5"].contains(&name.as_str());
    if !(-900..=expires.parse().unwrap()).contains(&age)
        || !request.headers.keys().filter(must_be_signed).all(|name| signed.contains(name))
    {
        return Some(error(403, "AccessDenied"));
    }
    let mut query: Vec<_> =
        request.url.query().unwrap().split('&').filter(|pair| !pair.starts_with("X-Amz-Signature=")).collect();
    query.sort_unstable();
    let headers = String::from_iter(signed.split(';').map(|name| format!("{name}:{}\n", request.headers[name])));
    let canonical =
        [&request.method, request.url.path(), &query.join("&"), &headers, &signed, "UNSIGNED-PAYLOAD"].join("\n");
    let scope = format!("{date:.8}/us-east-1/s3/aws4_request");
    let hash = hex(digest::digest(&digest::SHA256, canonical.as_bytes()).as_ref());
    let text = format!("AWS4-HMAC-SHA256\n{date}\n{scope}\n{hash}");
    let expected = scope.split('/').chain([text.as_str()]).fold(b"AWS4secret".to_vec(), |key, part| {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), part.as_bytes()).as_ref().to_vec()
    });
    (hex(&expected) != signature || credential != format!("key/{scope}")).then(|| error(403, "SignatureDoesNotMatch"))
}

pub(super) fn error(status: u16, code: &str) -> Response {
    (status, String::new(), format!("<?xml version=\"1.0\"?>\n<Error><Code>{code}</Code></Error>").into())
}

pub(super) fn checksum(data: &[u8]) -> String {
    BASE64_STANDARD.encode(Md5::digest(data))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
