//! HTTP/1.1, HTTP/2, server-sent events, uploads, gRPC and a browser. `availability` covers WebSockets.

use std::fs;

use skep_tests::api::finish;
use skep_tests::program::Followed;
use skep_tests::{Lab, images};

use super::fixture::{Site, WEB};

/// Uploads through the last node over HTTP/1.1 and HTTP/2 at once, and compares the digests.
fn upload(site: &Site<'_>, host: &str, mebibytes: u32, flags: &str) {
    let content: Vec<u8> = (0..mebibytes << 18).flat_map(u32::to_le_bytes).collect();
    let (file, digest) = (site.lab.directory().join("upload"), images::digest(&content));
    fs::write(&file, content).unwrap();
    let uploads = ["--http1.1", "--http2"].map(|version| {
        let line = format!("{version} {flags} -T {} https://{host}/", file.display());
        skep_tests::program::start(&mut site.curl(site.lab.nodes.last().unwrap(), &line)).unwrap()
    });
    for upload in uploads {
        assert_eq!(upload.finish(std::time::Duration::from_secs(300)).unwrap().ok(), digest);
    }
}

#[test]
fn proxy_serves_curl_and_h2load_over_http_1_and_2() {
    let lab = Lab::new(1).unwrap().patient();
    let (site, one) = (Site::new(&lab, 1), lab.node(1));
    site.create("web", "--route web.internal:80");
    site.wait(one, WEB, 200).assert(200, &["HTTP/2 200"]);
    site.request(one, "--http1.1 --tls-max 1.2 https://web.internal/").assert(200, &["HTTP/1.1 200 OK"]);
    for (protocol, streams, file, count) in
        [("h2", 16, "small", 1000), ("h2", 4, "large", 16), ("http/1.1", 1, "small", 1000)]
    {
        let line = format!(
            "h2load --npn-list={protocol} -c 4 -m {streams} -n {count} --connect-to={} {WEB}files/{file}",
            one.at(443)
        );
        let report = finish(lab.switch.command().args(line.split(' '))).ok();
        for expected in [format!("protocol: {protocol}"), format!(" {count} succeeded"), format!(" {count} 2xx")] {
            assert!(report.contains(&expected), "{line}\n{report}");
        }
    }
}

#[test]
fn proxy_streams_server_sent_events_unbuffered_and_uploads_intact() {
    let lab = Lab::new(2).unwrap().patient();
    let (site, two) = (Site::new(&lab, 1), lab.node(2));
    site.create_streams();
    for version in ["--http1.1", "--http2"] {
        let line = format!("{version} --no-buffer --compressed https://streams.internal/events");
        let mut events = Followed::start(&mut site.curl(two, &line)).unwrap();
        events.until("data: first");
        site.request(two, "-d second https://streams.internal/").assert(200, &[]);
        events.until("data: second");
        site.request(two, "-d end https://streams.internal/").assert(200, &[]);
        assert_eq!(events.finish().unwrap(), 0);
    }
    upload(&site, "streams.internal", 8, "");
}

/// Only in `make test-all`.
mod extended {
    use skep_tests::api::{client, script};
    use skep_tests::program::tool;
    use skep_tests::wait_until;

    use super::*;
    use crate::routes::fixture::LIMIT;

    #[test]
    fn proxied_upload_may_outlast_a_minute_and_the_idle_timeout() {
        let lab = Lab::new(1).unwrap().patient();
        let site = Site::new(&lab, 1);
        site.create_python("uploads", "streams_server.py", "--route uploads.internal:8000,idle-timeout=20s");
        site.wait_everywhere("https://uploads.internal/");
        upload(&site, "uploads.internal", 70, "--limit-rate 1M --max-time 280");
    }

    #[test]
    fn proxied_grpc_calls_stream_in_both_directions_and_survive_goaway() {
        let lab = Lab::new(2).unwrap().patient();
        let site = Site::new(&lab, 1);
        site.create_python("grpc", "grpc_echo.py", "--route grpc.internal:9000,protocol=h2c");
        for node in &lab.nodes {
            // Only the server itself answers an unknown method with UNIMPLEMENTED.
            wait_until(LIMIT, "the gRPC server", || {
                let probe = site
                    .request(
                        node,
                        "-X POST -H content-type:application/grpc -H te:trailers https://grpc.internal/Echo/None",
                    )
                    .0;
                probe.stdout.contains("Method not found").then_some(()).ok_or(probe.to_string())
            });
            assert_eq!(
                finish(site.python("grpc_echo.py").args(["grpc.internal", &node.address.to_string()])).ok(),
                "ok"
            );
        }
    }

    #[test]
    fn chromium_trusts_the_internal_ca_and_uses_websockets_events_and_cookies() {
        let lab = Lab::new(1).unwrap().patient();
        let (site, one) = (Site::new(&lab, 1), lab.node(1));
        site.run_with_file("secret create users", &site.htpasswd("swordfish"));
        site.create("web", "--replicas 2 --route web.internal:80,sticky,basic-auth=users");
        site.create_streams();
        site.wait_tasks("-u alice:swordfish https://web.internal/", 2);
        let directory = one.home.join(".pki/nssdb");
        fs::create_dir_all(&directory).unwrap();
        let database = format!("sql:{}", directory.display());
        tool(&["certutil", "-d", &database, "-N", "--empty-password"]).unwrap();
        tool(&["certutil", "-d", &database, "-A", "-t", "C,,", "-n", "lab", "-i", site.roots.to_str().unwrap()])
            .unwrap();
        let mut browser = lab.switch.command();
        browser.arg("node").arg(script("routes/browser.js")).arg(one.address.to_string());
        browser.env("NODE_PATH", client("node/node_modules").unwrap()).env("HOME", &one.home);
        assert_eq!(finish(&mut browser).ok(), "ok");
    }
}
