//! `route import-certs`, with the `acme.json` of a real Traefik.

/// Only in `make test-all`.
mod extended {
    use std::fs;
    use std::path::PathBuf;
    use std::process::Stdio;

    use serde_json::{Value, json};
    use skep_tests::Lab;
    use skep_tests::api::client;
    use skep_tests::pebble::Pebble;
    use skep_tests::wait::try_until;

    use super::super::fixture::{DAY, LIMIT, Site};

    /// Has Traefik order one certificate for two names. Returns its `acme.json`, and that file's content.
    fn order_with_traefik(lab: &Lab, pebble: &Pebble) -> (PathBuf, Value) {
        let rule = "Host(`example.com`) || Host(`www.example.com`)";
        let router = json!({"rule": rule, "service": "noop@internal", "tls": {"certResolver": "le"}});
        fs::write(lab.directory().join("dynamic.yaml"), json!({"http": {"routers": {"web": router}}}).to_string())
            .unwrap();
        pebble.resolve_to(lab.gateway()).unwrap();
        let mut command = lab.switch.command();
        command.arg(client("proxies/bin/traefik").unwrap()).current_dir(lab.directory());
        command.args(["--global.checknewversion=false", "--global.sendanonymoususage=false"]);
        command.args(["--entrypoints.web.address=:80", "--providers.file.filename=dynamic.yaml"]);
        let server = format!("caserver=https://{}:14000/dir", lab.gateway());
        let options = [&*server, "email=ops@example.com", "storage=acme.json", "httpchallenge.entrypoint=web"];
        command.args(options.map(|option| format!("--certificatesresolvers.le.acme.{option}")));
        command.env("LEGO_CA_CERTIFICATES", "pebble/root.pem").env("NO_PROXY", "*");
        let mut traefik = command.stdout(Stdio::piped()).spawn().unwrap();
        let path = lab.directory().join("acme.json");
        let stored = try_until(LIMIT, &mut || {
            let stored: Value = serde_json::from_slice(&fs::read(&path).unwrap_or_default()).unwrap_or_default();
            stored["le"]["Certificates"][0].is_object().then_some(stored).ok_or(String::new())
        });
        traefik.kill().unwrap();
        let output = traefik.wait_with_output().unwrap();
        pebble.resolve_to(lab.node(1).address).unwrap();
        (path, stored.unwrap_or_else(|_| panic!("Traefik has no certificate: {output:?}")))
    }

    #[test]
    fn certificates_imported_from_traefik_need_no_acme_order_and_can_be_renewed() {
        let lab = Lab::new(1).unwrap().patient();
        let site = Site::without_proxy(&lab, 1);
        let pebble = site.start_acme(DAY);
        let (path, mut stored) = order_with_traefik(&lab, &pebble);
        assert_eq!(site.run_with_file("route import-certs", &path), "example.com: imported\nwww.example.com: imported");
        site.run("swarm update --proxy on");
        site.create("shop", "--route example.com:80 --route www.example.com:80");
        site.wait_everywhere("https://example.com/");
        site.wait_everywhere("https://www.example.com/");
        assert_eq!(pebble.orders(), 1);

        site.run("route renew --all");
        assert_eq!(pebble.issued(), 3);
        stored["le"]["Certificates"][0]["domain"]["main"] = json!("other.example.com");
        fs::write(&path, stored.to_string()).unwrap();
        let again = lab.node(1).skep(&["route", "import-certs", path.to_str().unwrap()]);
        assert!(again.code == 1 && again.stderr.contains("does not cover other.example.com"), "{again}");
        assert!(again.stdout.starts_with("www.example.com: the swarm already has"), "{again}");
    }
}
