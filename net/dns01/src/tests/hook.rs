//! The HTTP hook.

use std::sync::mpsc;

use axum::Router;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::routing::post;
use skep_http::ClientSettings;

use super::server::bind;
use super::{CREDENTIAL, NAME, assert_fails, parse, serve};

#[tokio::test]
async fn dns_hook_requests_match_lego_httpreq() {
    let (sender, requests) = mpsc::channel();
    let url = serve(Router::new().fallback(post(move |uri: Uri, headers: HeaderMap, body: String| async move {
        assert_eq!(headers["content-type"], "application/json");
        assert_eq!(body, format!(r#"{{"fqdn":"{NAME}.","value":"one"}}"#));
        sender.send(format!("{uri} {}", headers["authorization"].to_str().unwrap())).unwrap();
    })))
    .await;
    let basic = parse(&format!("provider=http url={url} username=a password=b")).unwrap();
    basic.add(&ClientSettings::default(), NAME, "one").await.unwrap();
    let bearer = parse(&format!("provider=http url={url}/dns/?a=b token=c")).unwrap();
    bearer.remove(&ClientSettings::default(), NAME, "one").await.unwrap();
    assert_eq!(Vec::from_iter(requests.try_iter()), ["/present Basic YTpi", "/dns/cleanup?a=b Bearer c"]);
}

#[tokio::test]
async fn dns_hook_errors_omit_url_and_response_body() {
    let add = async |url: String| {
        parse(&format!("provider=http url={url}/{CREDENTIAL}"))?.add(&ClientSettings::default(), NAME, "one").await
    };
    for (status, copies, expected) in
        [(401, 1, "credentials"), (500, 1, "see its log"), (307, 1, "follows no redirect"), (200, 40_000, "over 1 MiB")]
    {
        let response = (StatusCode::from_u16(status).unwrap(), CREDENTIAL.repeat(copies));
        assert_fails(add(serve(Router::new().fallback(response)).await).await, expected);
    }
    let [sockets] = bind(["127.0.0.1"]).await;
    assert_fails(add(format!("http://{}", sockets.refuse().await)).await, "cannot reach the DNS hook");
}
