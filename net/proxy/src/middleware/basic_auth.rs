//! HTTP basic authentication. Password hashes are slow by design, so they run on another thread, and successes are cached.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::header::{AUTHORIZATION, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};
use ring::digest::{SHA256, digest};
use skep_common::blocking::run_blocking;
use skep_routes::htpasswd::Users;
use tokio::sync::Semaphore;

use super::{Answer, CompileError};
use crate::headers::remove_all_spellings;
use crate::lock;
use crate::refusal::Refusal;

const MAX_CACHED: usize = 4096;
const MAX_CREDENTIALS_BYTES: usize = 1024;
/// How many requests may wait for password hashing on one route. Further ones get 429.
const MAX_WAITING: usize = 256;

const UNAUTHORIZED: Refusal = Refusal(StatusCode::UNAUTHORIZED, "A user name and password are required.\n");
const BUSY: Refusal = Refusal(StatusCode::TOO_MANY_REQUESTS, "Too many login attempts.\n");

pub(crate) struct BasicAuth {
    users: Arc<Users>,
    challenge: HeaderValue,
    remove_header: bool,
    user_header: Option<HeaderName>,
    /// Digests of valid credentials.
    verified: Mutex<HashSet<Vec<u8>>>,
    waiting: Semaphore,
    /// One hash at a time, so that password guessing takes at most one CPU.
    hashing: Arc<Semaphore>,
}

impl BasicAuth {
    pub(super) fn new(auth: &skep_routes::BasicAuth) -> Result<Self, CompileError> {
        let realm = auth.realm.replace('\\', "\\\\").replace('"', "\\\"");
        Ok(Self {
            users: Arc::new(Users::parse(auth.users.0.as_bytes())?),
            challenge: format!("Basic realm=\"{realm}\"").try_into()?,
            remove_header: auth.remove_header,
            user_header: auth.user_header.as_deref().map(str::parse).transpose()?,
            verified: Mutex::default(),
            waiting: Semaphore::new(MAX_WAITING),
            hashing: Arc::new(Semaphore::new(1)),
        })
    }

    pub(super) async fn check(&self, headers: &mut HeaderMap) -> Answer {
        let user = match self.authenticate(headers).await {
            Ok(user) => user,
            Err(auth_error) => {
                let mut response = Response::from(auth_error);
                response.headers_mut().insert(WWW_AUTHENTICATE, self.challenge.clone());
                return Some(response);
            }
        };
        if self.remove_header {
            headers.remove(AUTHORIZATION);
        }
        if let Some(name) = &self.user_header {
            remove_all_spellings(headers, name);
            headers.insert(name, user);
        }
        None
    }

    /// Returns the user's name.
    async fn authenticate(&self, headers: &HeaderMap) -> Result<HeaderValue, Refusal> {
        let credentials = decode_credentials(headers).ok_or(UNAUTHORIZED)?;
        let colon_index = credentials.iter().position(|byte| *byte == b':').ok_or(UNAUTHORIZED)?;
        let user = HeaderValue::from_bytes(&credentials[..colon_index]).map_err(|_| UNAUTHORIZED)?;
        let digest = digest(&SHA256, &credentials);
        let is_cached = || lock(&self.verified).contains(digest.as_ref());
        if is_cached() {
            return Ok(user);
        }
        let _waiting = self.waiting.try_acquire().map_err(|_| BUSY)?;
        let permit = self.hashing.clone().acquire_owned().await.map_err(|_| BUSY)?;
        // Check the cache again after waiting, because a browser sends many requests with the same credentials at once.
        if is_cached() {
            return Ok(user);
        }
        let users = self.users.clone();
        // The hashing thread holds the permit, because it keeps running if the client disconnects.
        let verify_password =
            move || users.verify(&credentials[..colon_index], &credentials[colon_index + 1..]).then_some(permit);
        let _permit = run_blocking(verify_password).await.ok().flatten().ok_or(UNAUTHORIZED)?;
        let mut verified_digests = lock(&self.verified);
        if verified_digests.len() == MAX_CACHED {
            verified_digests.clear();
        }
        verified_digests.insert(digest.as_ref().to_vec());
        Ok(user)
    }
}

/// `USER:PASSWORD` from the only `Authorization` header.
fn decode_credentials(headers: &HeaderMap) -> Option<Vec<u8>> {
    let mut values = headers.get_all(AUTHORIZATION).iter();
    let (scheme, encoded_credentials) = values.next()?.to_str().ok()?.split_once(' ')?;
    let is_basic = scheme.eq_ignore_ascii_case("basic")
        && encoded_credentials.len() <= MAX_CREDENTIALS_BYTES
        && values.next().is_none();
    is_basic.then(|| STANDARD.decode(encoded_credentials).ok())?
}
