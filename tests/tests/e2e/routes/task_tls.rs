//! TLS to a task, buffering and an error page, from the route's options to the proxy.

use skep_tests::Lab;
use skep_tests::program::tool;

use super::fixture::{Site, WEB, skep, wait_route_error};

#[test]
fn route_verifies_task_tls_against_current_ca_or_serves_error_page() {
    let lab = Lab::new(1).unwrap().patient();
    let (site, one) = (Site::new(&lab, 1), lab.node(1));
    let [identity, other] = ["identity", "other"].map(|name| {
        let command =
            "openssl req -x509 -newkey ed25519 -nodes -keyout - -subj /CN=web -addext subjectAltName=DNS:web.internal";
        let path = lab.directory().join(name);
        std::fs::write(&path, tool(&Vec::from_iter(command.split(' '))).unwrap()).unwrap();
        path
    });
    site.run_with_file("secret create identity", &identity);
    site.run_with_file("secret create ca", &identity);
    let route = "web.internal:8443,protocol=https,target-ca=ca,buffer,error-page=http://pages/{status}";
    site.create_python("web", "tls_server.py", &format!("--secret identity --route {route}"));
    let upload = format!("--http1.1 -H Transfer-Encoding:chunked -d hello {WEB}");
    site.wait(one, &upload, 200).assert(200, &["body=hello"]);
    wait_route_error(one, "web.internal", "error-page");

    site.create("pages", "--route pages.internal:80");
    let invalid = format!("secret update ca {}", site.htpasswd("x").display());
    for (line, reason) in [("secret rm ca", "web"), (&invalid, "not a valid CA")] {
        let refused = skep(one, line);
        assert!(refused.code != 0 && refused.stderr.contains(reason), "{refused}");
    }
    site.wait(one, "https://pages.internal/", 200);
    site.run_with_file("secret update ca", &other);
    assert_eq!(site.wait(one, &upload, 502).value("uri="), "/502");
}
