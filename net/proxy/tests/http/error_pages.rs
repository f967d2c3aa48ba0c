//! Error pages from another service.

use crate::fixture::*;
use crate::labels::{with_middlewares, with_options};

#[tokio::test]
async fn error_page_replaces_only_listed_statuses() {
    let errors =
        "errors status=401,500-599 statusRewrites.501-502=404 service=helper query=/{status}/{originalStatus}?u={url}";
    let proxy = Fixture::new(with_middlewares(&[errors])).await;
    proxy.set_tasks("helper", &[echo("pages").await]);
    for (task_response, expected) in [
        ("404 Not Found", [" 404 ", "original", "!pages"]),
        ("501 No", [" 404 ", "GET /404/501?u=http%3A%2F%2Fa.test%2F ", "!original"]),
        ("401 No\r\nWWW-Authenticate: Basic", ["Authenticate: Basic", "cookie=a", "!if-none-match"]),
    ] {
        let task_response = format!("{task_response}\r\n\r\noriginal");
        check(&proxy.answered_by("web", "Cookie: a\r\nIf-None-Match: *\r\n", &task_response).await, &expected);
    }
}

#[tokio::test]
async fn route_without_responding_task_serves_error_page() {
    let proxy = Fixture::new(with_options("error-page=http://helper/{status}.html,idle-timeout=1s")).await;
    proxy.set_tasks("helper", &[echo("pages").await]);
    let _silent = proxy.become_task("web").await;
    check(&proxy.get("a.test", "").await, &[" 504 ", "GET /504.html "]);
    proxy.set_tasks("web", &[]);
    let post = "POST / HTTP/1.0\r\nHost: a.test\r\nCookie: secret\r\nAccept: a/b\r\nContent-Length: 6\r\n\r\nsecret";
    check(&proxy.send(post).await, &[" 503 ", "GET /503.html ", "accept=a/b", "!secret"]);
}

#[tokio::test]
async fn unavailable_error_page_falls_back_to_original_response() {
    for service in ["helper", "missing"] {
        let proxy = Fixture::new(with_options(&format!("error-page=http://{service},error-status=500"))).await;
        check(&proxy.answered_by("web", "", "500 No\r\n\r\noriginal").await, &[" 500 ", "original"]);
    }
}

#[tokio::test]
async fn error_page_caching_follows_original_response() {
    let proxy = Fixture::new(with_options("error-page=http://helper,error-status=404")).await;
    let pages = proxy.become_task("helper").await;
    let page =
        "HTTP/1.1 200 Fine\r\nCache-Control: max-age=99\r\nCDN-Cache-Control: max-age=99\r\nETag: static\r\n\r\npage";
    for original in ["", "Cache-Control: private\r\n", "Vary: Cookie\r\n"] {
        let task_response = format!("404 No\r\n{original}\r\n");
        let serve = async { write(&mut accept(&pages).await.0, page).await };
        let (response, ()) = tokio::join!(proxy.answered_by("web", "", &task_response), serve);
        check(&response, &[" 404 Not Found", "page", original, "!max-age", "!static"]);
    }
}
