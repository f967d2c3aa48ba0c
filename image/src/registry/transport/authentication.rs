//! Answers a registry's authentication challenges: Basic, bearer tokens, and OAuth2 refresh tokens.

use reqwest::header::{CONTENT_TYPE, HeaderMap, HeaderValue, WWW_AUTHENTICATE};
use reqwest::{Method, Response, Url};
use serde::Deserialize;
use skep_http::AddressScope;

use super::{ScopedUrl, Transport};
use crate::registry::RegistryError;
use crate::registry::challenge::{self, Challenge};
use crate::registry::outgoing::RequestBody;
use crate::registry::redirect::check_target_url;

const TOKEN_BYTES_MAX: usize = 1 << 20;

/// The `Authorization` header in use.
#[derive(Default)]
pub(super) struct Session {
    pub(super) header: Option<HeaderValue>,
    /// Incremented each time the `Authorization` header is replaced.
    pub(super) generation: u64,
    /// Whether `/v2/` was asked for a challenge.
    pub(super) has_pinged: bool,
}

#[derive(Deserialize)]
struct Token {
    token: Option<String>,
    access_token: Option<String>,
}

impl Transport {
    /// Gets a new `Authorization` header if `response` requires one. Returns whether the request should be sent again. `generation`
    /// identifies the header that the request was sent with.
    pub(super) async fn authenticate(&self, response: &Response, generation: u64) -> Result<bool, RegistryError> {
        let status = response.status().as_u16();
        if !(matches!(status, 401 | 403) || (status == 404 && self.credentials.is_some())) {
            return Ok(false);
        }
        let mut session = self.session.lock().await;
        if session.generation != generation {
            // A concurrent request has already renewed the `Authorization` header.
            return Ok(true);
        }
        let mut challenges = parse_challenges(response);
        if challenges.is_empty() && session.header.is_none() && !std::mem::replace(&mut session.has_pinged, true) {
            // Some registries hide private repositories from anonymous clients, and send their challenge only in the response to `/v2/`.
            let base_url = ScopedUrl { url: self.api_url("")?, reach: AddressScope::Anywhere };
            let ping_response =
                self.send_following_redirects(&Method::GET, &base_url, &HeaderMap::new(), None, None).await.ok();
            let ping_response =
                ping_response.filter(|ping_response| ping_response.url().origin() == base_url.url.origin());
            challenges = ping_response.as_ref().map(parse_challenges).unwrap_or_default();
        }
        let bearer_challenge = challenges.iter().find(|challenge| matches!(challenge, Challenge::Bearer { .. }));
        let header = match (bearer_challenge, &self.credentials) {
            (Some(Challenge::Bearer { realm, service, scope }), _) => {
                let address_scope = AddressScope::for_response_from(response.remote_addr());
                let server = ScopedUrl { url: self.validate_realm(realm)?, reach: address_scope };
                bearer_header(&self.fetch_token(server, service.as_deref(), scope.as_deref()).await?)
            }
            (_, Some(credentials)) if challenges.contains(&Challenge::Basic) && session.header.is_none() => {
                sensitive_header(&format!("Basic {}", credentials.to_basic_auth()))
            }
            _ => None,
        };
        let Some(header) = header else { return Ok(false) };
        session.header = Some(header);
        session.generation += 1;
        Ok(true)
    }

    /// Answers the challenge of a redirect target with a token that anybody gets. Any other response is returned as it is.
    pub(super) async fn repeat_anonymously(
        &self,
        method: &Method,
        headers: &HeaderMap,
        response: Response,
    ) -> Result<Response, RegistryError> {
        let challenge = parse_challenges(&response).into_iter().find(|it| matches!(it, Challenge::Bearer { .. }));
        let Some(Challenge::Bearer { realm, service, scope }) = challenge else { return Ok(response) };
        let Some(mut url) = Url::parse(&realm).ok().filter(|url| check_target_url(response.url(), url).is_ok()) else {
            return Ok(response);
        };
        let scopes = scope.iter().flat_map(|scope| scope.split_whitespace()).map(|scope| ("scope", scope));
        url.query_pairs_mut()
            .extend_pairs(service.as_deref().map(|service| ("service", service)).into_iter().chain(scopes));
        let reach = AddressScope::for_response_from(response.remote_addr());
        let reply =
            self.send_following_redirects(&Method::GET, &ScopedUrl { url, reach }, &HeaderMap::new(), None, None).await;
        let Ok(token) = async { self.read_token(&Method::GET, reply?).await }.await else { return Ok(response) };
        let target = ScopedUrl { url: response.url().clone(), reach };
        self.send_following_redirects(method, &target, headers, bearer_header(&token), None).await
    }

    /// Validates the realm of a challenge.
    fn validate_realm(&self, realm: &str) -> Result<Url, RegistryError> {
        let challenge_error = |reason: String| RegistryError::Challenge { host: self.host(), reason };
        let url =
            Url::parse(realm).map_err(|_| challenge_error(format!("its token server {realm:?} is not a valid URL")))?;
        if !matches!(url.scheme(), "https" | "http") {
            return Err(challenge_error(format!("its token server {realm:?} is not an http or https URL")));
        }
        if self.credentials.is_some() && url.scheme() == "http" && !self.is_insecure() {
            return Err(challenge_error(format!("its token server {realm:?} would be sent the password unencrypted")));
        }
        check_target_url(&self.api_url("")?, &url)
            .map_err(|reason| challenge_error(format!("its token server {realm:?} is refused: {reason}")))?;
        Ok(url)
    }

    async fn fetch_token(
        &self,
        mut server: ScopedUrl,
        service: Option<&str>,
        scope: Option<&str>,
    ) -> Result<String, RegistryError> {
        // A proxy in front of the registry may know the repository by another name, which only the challenge has.
        let mut scopes: Vec<&str> = self.scopes.iter().map(String::as_str).collect();
        let scope_resource = |scope: &str| scope.rsplit_once(':').map(|(resource, _actions)| resource.to_owned());
        for scope in scope.unwrap_or_default().split_whitespace() {
            if scopes.iter().all(|existing_scope| scope_resource(existing_scope) != scope_resource(scope)) {
                scopes.push(scope);
            }
        }
        let service = service.map(|service| ("service", service));
        if let Some(token) = self.credentials.as_ref().and_then(|credentials| credentials.identity_token.as_deref()) {
            let response = self.post_refresh_token(&server, token, service, &scopes.join(" ")).await?;
            // A token server without OAuth2 support accepts only GET, so fall back to GET after a 404 or 405.
            if !matches!(response.status().as_u16(), 404 | 405) {
                return self.read_token(&Method::POST, response).await;
            }
        }
        let user = self.credentials.as_ref().filter(|credentials| !credentials.username.is_empty());
        let account = user.map(|user| ("account", user.username.as_str()));
        let scopes = scopes.into_iter().map(|scope| ("scope", scope));
        server.url.query_pairs_mut().extend_pairs(service.into_iter().chain(scopes).chain(account));
        let basic_auth_header = user.and_then(|user| sensitive_header(&format!("Basic {}", user.to_basic_auth())));
        let response =
            self.send_following_redirects(&Method::GET, &server, &HeaderMap::new(), basic_auth_header, None).await?;
        self.read_token(&Method::GET, response).await
    }

    /// Posts the refresh token to the token server. The form data holds a secret, so only redirects within the token server are followed.
    async fn post_refresh_token(
        &self,
        server: &ScopedUrl,
        token: &str,
        service: Option<(&str, &str)>,
        scope: &str,
    ) -> Result<Response, RegistryError> {
        let fields = [("grant_type", "refresh_token"), ("client_id", "skep"), ("refresh_token", token)];
        let scope = Some(("scope", scope)).filter(|_| !scope.is_empty());
        let mut form_url = server.url.clone();
        form_url.query_pairs_mut().clear().extend_pairs(fields.into_iter().chain(service).chain(scope));
        let body = RequestBody::bytes(form_url.query().unwrap_or_default().to_owned());
        let mut scoped_url = server.clone();
        for _ in 0..=super::REDIRECTS_MAX {
            let request = self.http_client_for(&scoped_url).post(scoped_url.url.clone());
            let request = body.attach_to_request(request.header(CONTENT_TYPE, "application/x-www-form-urlencoded"));
            let response = self.send_with_timeout(request, "a token", None).await?;
            match self.location_header_url(&response) {
                Ok(next_url) if response.status().is_redirection() && next_url.url.origin() == server.url.origin() => {
                    scoped_url = next_url
                }
                _ => return Ok(response),
            }
        }
        Err(RegistryError::Challenge { host: self.host(), reason: "its token server redirects in a loop".into() })
    }

    async fn read_token(&self, method: &Method, response: Response) -> Result<String, RegistryError> {
        let (status, url) = (response.status().as_u16(), response.url().clone());
        if matches!(status, 401 | 403) {
            let error_response = self.read_error_response(method, &url, response).await;
            let detail = if error_response.detail.is_empty() {
                "incorrect username or password".into()
            } else {
                error_response.detail
            };
            return Err(RegistryError::Unauthorized { host: self.host(), detail });
        }
        if !(200..300).contains(&status) {
            let mut error_response = self.read_error_response(method, &url, response).await;
            error_response.request = format!("its token server's {}", error_response.request);
            return Err(self.status_error(error_response));
        }
        let body = self.read_body(response, "token", TOKEN_BYTES_MAX).await?;
        let token: Option<Token> = serde_json::from_slice(&body).ok();
        let token = token.and_then(|token| token.token.filter(|token| !token.is_empty()).or(token.access_token));
        token.ok_or_else(|| RegistryError::Challenge {
            host: self.host(),
            reason: "its token server sent no token".into(),
        })
    }
}

fn parse_challenges(response: &Response) -> Vec<Challenge> {
    let challenge_headers = response.headers().get_all(WWW_AUTHENTICATE).iter().filter(|_| response.status() == 401);
    challenge::parse_challenge_headers(challenge_headers.filter_map(|value| value.to_str().ok()))
}

pub(super) fn bearer_header(token: &str) -> Option<HeaderValue> {
    sensitive_header(&format!("Bearer {token}"))
}

fn sensitive_header(value: &str) -> Option<HeaderValue> {
    let mut header = HeaderValue::from_str(value).ok()?;
    header.set_sensitive(true);
    Some(header)
}
