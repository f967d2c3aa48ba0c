//! Tests against servers on the loopback interface. The lab's tests use Knot.
#![allow(clippy::unwrap_used, clippy::panic)]
#![allow(clippy::disallowed_methods, reason = "the servers end with the runtime of their test")]

mod cloudflare;
mod config;
mod hook;
mod lookups;
mod rfc2136;
mod server;

use crate::{Result, Solver};

const NAME: &str = "_acme-challenge.shop.example.test";
/// Valid base64, which no error may show.
const CREDENTIAL: &str = "c2VjcmV0IGtleSBvZiB0aGUgdGVzdHM=";

/// Spaces separate the lines.
fn parse(lines: &str) -> Result<Solver> {
    Solver::parse(lines.replace(' ', "\n").as_bytes())
}

#[track_caller]
fn assert_fails<T>(result: Result<T>, expected: &str) {
    let Err(error) = result else { panic!("no error with {expected:?}") };
    let text = error.to_string();
    assert!(text.contains(expected), "{text:?} lacks {expected:?}");
    assert!(!text.contains(&CREDENTIAL[..12]) && !text.contains(char::is_control), "{text:?}");
}

/// Returns the server's URL.
async fn serve(router: axum::Router) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async { axum::serve(listener, router).await });
    url
}
