//! Resolves authentication servers outside the swarm for the proxy, which can read no files. Each has a thread, so that a slow
//! name delays nothing else.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::{Duration, Instant};

use hyper::Uri;
use skep_common::input;
use skep_routes::config::{Entry, ExternalServer};

const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// How long to wait for the first DNS result for a new server, so that its routes work at once and keep working when the agent restarts.
const FIRST_RESULT_WAIT: Duration = Duration::from_secs(1);
/// Where distributions keep their root certificates.
const SYSTEM_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// The external authentication servers that routes refer to, by URL.
pub(super) struct ExternalServers {
    /// A CA certificate bundle to use instead of the system's root certificates.
    bundle: Option<PathBuf>,
    lookups: BTreeMap<String, Lookup>,
}

struct Lookup {
    /// Dropping this receiver ends the lookup thread.
    results: Receiver<Result<ExternalServer, String>>,
    error: Option<String>,
}

impl ExternalServers {
    pub(super) fn new(ca_bundle_path: Option<PathBuf>) -> Self {
        Self { bundle: ca_bundle_path, lookups: BTreeMap::new() }
    }

    /// Returns the new DNS lookup results for `urls`. A failed lookup yields no entry, so the last addresses stay in use.
    pub(super) fn poll(&mut self, urls: &BTreeSet<&str>) -> Vec<Arc<Entry>> {
        self.lookups.retain(|url, _| urls.contains(url.as_str()));
        let new_urls: BTreeSet<&str> = urls.iter().copied().filter(|url| !self.lookups.contains_key(*url)).collect();
        for url in &new_urls {
            match spawn_lookup((*url).to_owned(), self.bundle.clone()) {
                Ok(lookup) => _ = self.lookups.insert((*url).to_owned(), lookup),
                Err(error) => {
                    tracing::warn!(%error, "cannot start a thread to resolve a forward-auth server; retrying")
                }
            }
        }
        let (start_time, mut entries) = (Instant::now(), Vec::new());
        for (url, lookup) in &mut self.lookups {
            let lookup_result = match new_urls.contains(url.as_str()) {
                true => lookup.results.recv_timeout(FIRST_RESULT_WAIT.saturating_sub(start_time.elapsed())).ok(),
                false => lookup.results.try_recv().ok(),
            };
            if let Some(lookup_result) = lookup_result {
                lookup.error = lookup_result.map(|server| entries.push(Arc::new(Entry::ExternalServer(server)))).err();
            }
        }
        entries
    }

    pub(super) fn errors(&self) -> impl Iterator<Item = &String> {
        self.lookups.values().filter_map(|lookup| lookup.error.as_ref())
    }
}

fn spawn_lookup(url: String, ca_bundle_path: Option<PathBuf>) -> std::io::Result<Lookup> {
    let (sender, result_rx) = mpsc::sync_channel(1);
    thread::Builder::new().name("proxy-resolver".to_owned()).spawn(move || {
        loop {
            let result = resolve(&url, ca_bundle_path.as_deref());
            let next_lookup_delay = if result.is_ok() { REFRESH_INTERVAL } else { RETRY_INTERVAL };
            if sender.send(result).is_err() {
                return;
            }
            thread::sleep(next_lookup_delay);
        }
    })?;
    Ok(Lookup { results: result_rx, error: None })
}

fn resolve(url: &str, ca_bundle_path: Option<&Path>) -> Result<ExternalServer, String> {
    let uri: Uri = url.parse().map_err(|error| format!("a forward-auth URL is invalid: {error}"))?;
    let (host, is_https) = (uri.host().unwrap_or_default().trim_matches(['[', ']']), uri.scheme_str() == Some("https"));
    let port = uri.port_u16().unwrap_or(if is_https { 443 } else { 80 });
    let mut addresses = match host.parse() {
        Ok(address) => vec![address],
        Err(_) => skep_http::resolve_blocking(host).map_err(|error| {
            format!("cannot resolve the forward-auth server {host}: {error}; name a service, or a host in DNS")
        })?,
    };
    // Sort the addresses, so that a name server that rotates its answers does not cause a configuration change.
    addresses.sort();
    Ok(ExternalServer {
        url: url.to_owned(),
        addresses: addresses.into_iter().map(|address| SocketAddr::new(address, port)).collect(),
        roots_pem: if is_https { read_roots(ca_bundle_path)? } else { String::new() },
    })
}

fn read_roots(ca_bundle_path: Option<&Path>) -> Result<String, String> {
    let path = ca_bundle_path.or_else(|| SYSTEM_BUNDLES.into_iter().map(Path::new).find(|path| path.exists()));
    let path = path.ok_or("forward-auth over HTTPS needs root certificates: install the package ca-certificates")?;
    input::read_text_lossy(path)
        .map_err(|error| format!("cannot read the root certificates {}: {error}", path.display()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn external_auth_url_sets_port_and_https_requires_root_certificates() {
        let directory = tempfile::tempdir().unwrap();
        let bundle = directory.path().join("roots.pem");
        let plain = resolve("http://127.0.0.1:9091/verify", Some(&bundle)).unwrap();
        assert_eq!(plain.addresses[0].to_string(), "127.0.0.1:9091");
        assert!(resolve("https://[::1]/", Some(&bundle)).unwrap_err().contains("roots.pem"));
        fs::write(&bundle, "\u{feff}roots").unwrap();
        let secure = resolve("https://[::1]/", Some(&bundle)).unwrap();
        assert_eq!([secure.addresses[0].to_string(), secure.roots_pem], ["[::1]:443", "roots"]);
    }
}
