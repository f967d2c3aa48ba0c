//! Cloudflare, against a mock of its API that refuses unknown paths, parameters and fields.
//!
//! The error codes are those of real responses that users have published, for example in the issues of acme.sh (3628, 6824, 7167),
//! ddns-go (1378) and terraform-provider-cloudflare (3217). The refusal of unknown filters and of unquoted content is the mock's own.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::http::StatusCode;
use axum::http::request::Parts;
use reqwest::Url;
use serde::Deserialize;
use serde_json::{Value, json};
use skep_http::ClientSettings;

use super::{CREDENTIAL, NAME, assert_fails, parse, serve};

const ZONE_ID: &str = "0123456789abcdef0123456789abcdef";
const PAGE_SIZE: usize = 100;

/// The response, or the HTTP status and the API's error code.
type Outcome = Result<Value, (u16, u32)>;

#[derive(Default)]
struct Api {
    records: BTreeMap<String, Value>,
    forbids_zone_list: bool,
    /// Another client deletes the records as soon as they are listed.
    has_rival: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewRecord {
    r#type: String,
    name: String,
    content: String,
    ttl: u32,
}

impl Api {
    fn handle(&mut self, request: &Parts, body: &str) -> Outcome {
        if request.headers["authorization"] != format!("Bearer {CREDENTIAL}") {
            return Err((403, 9109));
        }
        let url = Url::parse(&format!("http://api.test{}", request.uri)).unwrap();
        let path: Vec<&str> = url.path().strip_prefix("/client/v4/").ok_or((404, 7003))?.split('/').collect();
        match (request.method.as_str(), path.as_slice()) {
            ("GET", ["zones"]) if self.forbids_zone_list => Err((403, 0)),
            ("GET", ["zones"]) => {
                let zones = vec![
                    json!({"id": "1", "name": "shop.example.test", "status": "pending"}),
                    json!({"id": ZONE_ID, "name": "example.test", "status": "active"}),
                ];
                list(zones, &url, &["name", "status"])
            }
            ("GET", ["zones", ZONE_ID, "dns_records"]) => {
                let records = self.records.values().cloned().collect();
                if self.has_rival {
                    self.records.clear();
                }
                list(records, &url, &["type", "name.startswith", "content.contains"])
            }
            ("POST", ["zones", ZONE_ID, "dns_records"]) if request.headers["content-type"] == "application/json" => {
                let record: NewRecord = serde_json::from_str(body).map_err(|_| (400, 9207))?;
                let is_quoted = record.content.starts_with('"') && record.content.ends_with('"');
                if record.r#type != "TXT" || !is_quoted || !matches!(record.ttl, 1 | 60..=86400) {
                    return Err((400, 1004));
                }
                self.create(&record.name, &record.content)
            }
            ("DELETE", ["zones", ZONE_ID, "dns_records", id]) => {
                self.records.remove(*id).map(|_| json!({"result": {"id": id}})).ok_or((404, 81044))
            }
            _ => Err((404, 7003)),
        }
    }

    fn create(&mut self, name: &str, content: &str) -> Outcome {
        let name = format!("{}.example.test", name.trim_end_matches(".example.test"));
        if self.records.values().any(|record| record["name"] == name && record["content"] == content) {
            return Err((400, 81058));
        }
        let id = format!("{:032x}", self.records.len());
        let record = json!({"id": id, "type": "TXT", "name": name, "content": content});
        self.records.insert(id, record.clone());
        Ok(json!({"success": true, "errors": [], "messages": [], "result": record}))
    }
}

fn list(mut items: Vec<Value>, url: &Url, filters: &[&str]) -> Outcome {
    for (filter, value) in url.query_pairs() {
        if !filters.contains(&&*filter) {
            return Err((400, 1004));
        }
        let ((field, operator), value) = (filter.split_once('.').unwrap_or((&filter, "")), value.to_lowercase());
        items.retain(|item| match (item[field].as_str().unwrap().to_lowercase(), operator) {
            (text, "startswith") => text.starts_with(&value),
            (text, "contains") => text.contains(&value),
            (text, _) => text == value,
        });
    }
    items.truncate(PAGE_SIZE);
    Ok(json!({"success": true, "errors": [], "messages": [], "result": items}))
}

/// Returns the mock's state, and a secret for it.
async fn start(api: Api) -> (Arc<Mutex<Api>>, String) {
    let api = Arc::new(Mutex::new(api));
    let state = api.clone();
    let url = serve(Router::new().fallback(move |request: Parts, body: String| async move {
        state.lock().unwrap().handle(&request, &body).map(|body| body.to_string()).map_err(|(status, code)| {
            let error = json!({"code": code, "message": format!("refused\n{:?}", request.headers["authorization"])});
            (
                StatusCode::from_u16(status).unwrap(),
                json!({"success": false, "errors": [error], "result": null}).to_string(),
            )
        })
    }))
    .await;
    (api, format!("provider=cloudflare url={url}/client/v4 token={CREDENTIAL}"))
}

#[tokio::test]
async fn repeated_cloudflare_changes_leave_other_records_unchanged() {
    let mut api = Api::default();
    for content in (0..PAGE_SIZE).map(|number| number.to_string()).chain(["ONE".into(), "someone".into()]) {
        api.create(NAME, &content).unwrap();
    }
    api.create("other", "one").unwrap();
    let others = api.records.clone();
    let (api, secret) = start(api).await;
    let solver = parse(&secret).unwrap();
    for _ in 0..2 {
        solver.add(&ClientSettings::default(), NAME, "one").await.unwrap();
        assert_eq!(api.lock().unwrap().records.len(), others.len() + 1);
    }
    for _ in 0..2 {
        solver.remove(&ClientSettings::default(), NAME, "one").await.unwrap();
        assert_eq!(api.lock().unwrap().records, others);
    }
}

#[tokio::test]
async fn cloudflare_concurrent_record_removal_is_not_an_error() {
    let solver = parse(&start(Api { has_rival: true, ..Api::default() }).await.1).unwrap();
    solver.add(&ClientSettings::default(), NAME, "one").await.unwrap();
    assert_eq!(solver.remove(&ClientSettings::default(), NAME, "one").await, Ok(()));
}

#[tokio::test]
async fn cloudflare_zone_id_setting_avoids_listing_zones_and_rejects_names_outside_the_zone() {
    let (api, secret) = start(Api { forbids_zone_list: true, ..Api::default() }).await;
    assert_fails(parse(&secret).unwrap().add(&ClientSettings::default(), NAME, "one").await, "may read the zone");
    let solver = parse(&format!("{secret} zone-id={ZONE_ID}")).unwrap();
    solver.add(&ClientSettings::default(), "_acme-challenge.xn--bcher-kva.example.test", "one").await.unwrap();
    assert_fails(solver.add(&ClientSettings::default(), "a.other.test", "one").await, "outside the zone");
    assert_eq!(api.lock().unwrap().records.len(), 1);
}

#[tokio::test]
async fn cloudflare_errors_explain_failure_without_token() {
    let (_, secret) = start(Api::default()).await;
    assert_fails(
        parse(&format!("{secret}x")).unwrap().add(&ClientSettings::default(), NAME, "one").await,
        "error 9109",
    );
    assert_fails(
        parse(&secret).unwrap().add(&ClientSettings::default(), "a.other.test", "one").await,
        "no active zone",
    );
    for (status, body, expected) in
        [(200, "<html>", "without a result"), (200, "{}", "without a result"), (429, "", "temporary")]
    {
        let url = serve(Router::new().fallback((StatusCode::from_u16(status).unwrap(), body))).await;
        let solver = parse(&format!("provider=cloudflare url={url} token=a zone-id={ZONE_ID}")).unwrap();
        assert_fails(solver.add(&ClientSettings::default(), NAME, "one").await, expected);
    }
}

#[tokio::test]
async fn cloudflare_error_shows_nested_cause_and_remedy() {
    for (code, remedy) in [(1004, "CNAME"), (6003, "global API key"), (7003, "zone-id"), (81045, "unused records")] {
        let error = json!({"code": code, "message": "general", "error_chain": [{"code": 6111, "message": CREDENTIAL}]});
        let body = json!({"success": false, "errors": [error], "result": null}).to_string();
        let url = serve(Router::new().fallback((StatusCode::BAD_REQUEST, body))).await;
        let solver = parse(&format!("provider=cloudflare url={url} token={CREDENTIAL}")).unwrap();
        for expected in ["error 6111: TOKEN", remedy] {
            assert_fails(solver.add(&ClientSettings::default(), NAME, "one").await, expected);
        }
    }
}
