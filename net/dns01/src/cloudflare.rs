//! Cloudflare's API, version 4, with an API token.

use std::net::IpAddr;

use hickory_proto::rr::Name;
use reqwest::{Method, RequestBuilder, StatusCode, Url};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use skep_common::human::ellipsis;
use skep_http::ClientSettings;

use crate::fields::{Fields, unquote};
use crate::http::{Endpoint, bare_host, parse_token, parse_url};
use crate::{Change, Error, Result, ancestors, display_name};

const API_URL: &str = "https://api.cloudflare.com/client/v4";
const TTL_SECONDS: u32 = 120;
/// The error codes for a record that exists with the same content.
const RECORD_EXISTS: &[u32] = &[81057, 81058];
const RECORD_MISSING: &[u32] = &[81044];
const RECORD_INVALID: u32 = 1004;
const TOKEN_MALFORMED: u32 = 6003;
const PATH_UNKNOWN: u32 = 7003;
const ZONE_FULL: u32 = 81045;
const DETAIL_CHARS_MAX: usize = 200;

pub(crate) struct Cloudflare {
    url: Url,
    token: String,
    /// An explicit zone ID, for API tokens that lack permission to list zones.
    zone_id: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Envelope {
    success: bool,
    errors: Option<Vec<ApiError>>,
    result: Value,
}

#[derive(Deserialize)]
struct ApiError {
    code: u32,
    message: String,
    /// The causes of a general error.
    error_chain: Option<Vec<ApiError>>,
}

impl ApiError {
    fn describe(&self) -> String {
        let errors = [self].into_iter().chain(self.error_chain.iter().flatten());
        Vec::from_iter(errors.map(|error| format!("error {}: {}", error.code, error.message))).join("; ")
    }
}

#[derive(Deserialize)]
struct Zone {
    id: String,
    name: String,
}

#[derive(Deserialize)]
struct Record {
    id: String,
    content: String,
}

impl Cloudflare {
    pub(crate) fn parse(fields: &mut Fields<'_>) -> Result<Self> {
        let token = fields.required("token", "an API token, in ASCII without spaces", parse_token)?;
        let zone_id = fields.optional("zone-id", "32 hexadecimal digits", |text| {
            (text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit())).then(|| text.to_owned())
        })?;
        let is_loopback = |url: &Url| bare_host(url).parse().is_ok_and(|address: IpAddr| address.is_loopback());
        let url = fields.optional("url", "an https:// URL without a user or a fragment", |text| {
            parse_url(text).filter(|url| url.scheme() == "https" || is_loopback(url))
        })?;
        let url = url.map_or_else(|| Url::parse(API_URL), Ok).map_err(|error| Error::new(error.to_string()))?;
        Ok(Self { url, token, zone_id })
    }

    pub(crate) async fn apply(
        &self,
        settings: &ClientSettings,
        change: Change,
        name: &Name,
        txt_value: &str,
    ) -> Result<()> {
        let api = Api { endpoint: Endpoint::new(settings, "Cloudflare's API", &self.url)?, token: &self.token };
        let zone_id = match &self.zone_id {
            Some(configured_zone_id) => configured_zone_id.clone(),
            None => api.find_zone(name).await?,
        };
        match change {
            Change::Add => api.add(&zone_id, &display_name(name), txt_value).await,
            Change::Remove => api.remove(&zone_id, &display_name(name), txt_value).await,
        }
    }
}

struct Api<'a> {
    endpoint: Endpoint<'a>,
    token: &'a str,
}

impl Api<'_> {
    /// Finds the zone's ID through the API instead of DNS, because a private DNS view may have different zones.
    async fn find_zone(&self, name: &Name) -> Result<String> {
        for candidate_zone in ancestors(name) {
            let candidate_zone = display_name(&candidate_zone);
            if candidate_zone.starts_with('_') || !candidate_zone.contains('.') {
                continue;
            }
            let zones: Vec<Zone> = self.list(&["zones"], &[("name", &candidate_zone), ("status", "active")]).await?;
            if let Some(zone) = zones.into_iter().find(|zone| is_same_name(&zone.name, &candidate_zone)) {
                return Ok(zone.id);
            }
        }
        Err(Error::new(format!(
            "Cloudflare lists no active zone for {}: give the token access to the zone, or set zone-id in the secret",
            display_name(name)
        )))
    }

    async fn add(&self, zone_id: &str, name: &str, value: &str) -> Result<()> {
        let record = json!({"type": "TXT", "name": name, "content": format!("\"{value}\""), "ttl": TTL_SECONDS});
        let created_record =
            self.call(self.endpoint.post(&["zones", zone_id, "dns_records"], &record), RECORD_EXISTS).await?;
        // Detect a name outside the zone: Cloudflare accepts it, but appends the zone's name to it.
        if created_record["name"].as_str().is_some_and(|stored_name| !is_same_name(stored_name, name)) {
            self.remove(zone_id, name, value).await?;
            return Err(Error::new(format!(
                "{name} is outside the zone of the secret's zone-id: correct or remove it"
            )));
        }
        Ok(())
    }

    /// Removes the TXT records with this value. The value is a unique digest, so one page of results holds all matches.
    async fn remove(&self, zone_id: &str, name: &str, value: &str) -> Result<()> {
        // Filtering by name prefix also finds a record to which Cloudflare's API has appended the zone's name.
        let filters = [("type", "TXT"), ("name.startswith", name), ("content.contains", value)];
        let records: Vec<Record> = self.list(&["zones", zone_id, "dns_records"], &filters).await?;
        for record in records {
            // Compare the value exactly, because Cloudflare's filters ignore case.
            if unquote(&record.content) == value {
                let request =
                    self.endpoint.request(Method::DELETE, &["zones", zone_id, "dns_records", &record.id], &[]);
                self.call(request, RECORD_MISSING).await?;
            }
        }
        Ok(())
    }

    async fn list<T: DeserializeOwned>(&self, path: &[&str], filters: &[(&str, &str)]) -> Result<Vec<T>> {
        let result_json = self.call(self.endpoint.request(Method::GET, path, filters), &[]).await?;
        serde_json::from_value(result_json)
            .map_err(|_| Error::new("Cloudflare's API sends a list in an unknown format: check the secret's url"))
    }

    /// Returns the response's `result`. The `ignored_codes` error codes count as success.
    async fn call(&self, request: RequestBuilder, ignored_codes: &[u32]) -> Result<Value> {
        let (status, body) = self.endpoint.send(request.bearer_auth(self.token)).await?;
        let Envelope { success, errors, result } = serde_json::from_slice(&body).unwrap_or_default();
        let errors = errors.unwrap_or_default();
        let error = errors.iter().find(|error| !ignored_codes.contains(&error.code));
        let detail = match error {
            Some(error) => error.describe().replace(self.token, "TOKEN"),
            None if !errors.is_empty() => return Ok(Value::Null),
            // According to Cloudflare's API reference, the response to a deletion has no `success` field.
            None if status.is_success() && (success || result["id"].is_string()) => return Ok(result),
            None => "without a result".to_owned(),
        };
        let remedy = match error.map(|error| error.code) {
            _ if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS => "this is usually temporary",
            Some(RECORD_INVALID) => "check the challenge's name, and any CNAME of it",
            Some(TOKEN_MALFORMED) => "copy the whole API token, not its ID or the global API key",
            Some(PATH_UNKNOWN) => "check the secret's zone-id and url",
            Some(ZONE_FULL) => "remove unused records from the zone",
            _ => "check that the token is valid, and may read the zone and edit its DNS records",
        };
        Err(Error::new(format!(
            "Cloudflare's API answers {status} ({}): {remedy}",
            ellipsis(&detail, DETAIL_CHARS_MAX)
        )))
    }
}

/// Compares a name from Cloudflare's API with an ASCII name. The API may return an internationalised name in Unicode.
fn is_same_name(returned_name: &str, ascii_name: &str) -> bool {
    Name::from_str_relaxed(returned_name).is_ok_and(|name| display_name(&name) == ascii_name)
}
