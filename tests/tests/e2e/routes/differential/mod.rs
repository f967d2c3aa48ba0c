//! Traefik and skep serve the same generated labels and files, and get the same generated requests.
//!
//! The scripts in `clients/routes/differential` generate, send and compare. `SKEP_TEST_SEED` selects other routers and requests.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;
use skep_tests::api::{client, finish, script};
use skep_tests::test_ca::TestCa;
use skep_tests::{Lab, program};

use super::fixture::Site;

const FRONT: &str = "192.0.2.10/32";
/// The client's addresses, as in `middlewares.py`.
const PEERS: [&str; 3] = [FRONT, "198.51.100.10/32", "203.0.113.10/32"];
/// Traefik's static configurations in `sites.py`, and the network whose forwarded headers each trusts.
const PROFILES: [(&str, &str); 3] = [("direct", ""), ("front", FRONT), ("redirecting", "")];

struct Comparison<'a> {
    site: Site<'a>,
    scripts: PathBuf,
    /// Traefik and the task see it as `/data`.
    data: PathBuf,
    seed: &'a str,
}

impl<'a> Comparison<'a> {
    fn new(lab: &'a Lab, seed: &'a str) -> Self {
        let (site, data) = (Site::new(lab, 1), lab.directory().join("differential"));
        for peer in PEERS {
            lab.switch.tool(&["ip", "address", "add", peer, "dev", "lo"]).unwrap();
        }
        TestCa::create(&data.join("ca")).unwrap().issue("server", "DNS:task.internal").unwrap();
        site.run("swarm update --proxy-labels traefik");
        Self { site, scripts: script("routes/differential"), data, seed }
    }

    fn run_script(&self, action: &str, profile: &str) -> String {
        let mut command = self.site.lab.switch.command();
        command.args(["/usr/bin/python3", "-B"]).arg(self.scripts.join("main.py")).arg(action).arg(&self.data);
        command.args([profile, self.seed]).arg(self.site.lab.node(1).address.to_string());
        program::start(&mut command).unwrap().finish(Duration::from_secs(900)).unwrap().ok()
    }

    fn deploy(&self, profile: &str, trusted: &str) {
        self.run_script("write", profile);
        let (node, files) = (self.site.lab.node(1), self.data.join(profile));
        node.skep(&["swarm", "update", "--proxy-trusted-from", trusted]).ok();
        // Each profile replaces the previous one's configuration.
        let mut import = node.command(&["route", "import", "--force"]);
        import.arg("--traefik-static").arg(files.join("static.yaml"));
        finish(import.arg("--traefik-dynamic").arg(files.join("dynamic.yaml"))).ok();

        let mut deploy = node.command(&["stack", "deploy", "-d", "site"]);
        deploy.arg("-c").arg(self.scripts.join("stack.yaml")).arg("-c").arg(files.join("labels.yaml"));
        deploy.env("SCRIPTS", &self.scripts).env("DATA", &self.data).env("PROFILE", profile);
        finish(deploy.env("TRAEFIK", client("proxies/bin/traefik").unwrap())).ok();
    }
}

/// The names in the first column of the tables in the manual's section "Differences".
fn documented_rules() -> BTreeSet<String> {
    let page = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/traefik.md")).unwrap();
    let section = page.split("\n## ").find(|section| section.starts_with("Differences\n")).unwrap();
    section.lines().filter_map(|line| Some(line.strip_prefix("| `")?.split_once('`')?.0.to_owned())).collect()
}

#[track_caller]
fn assert_empty(list: &Value, description: &str) {
    let list = list.as_array().unwrap();
    let first: Vec<&str> = list.iter().take(20).filter_map(Value::as_str).collect();
    assert!(list.is_empty(), "{} {description}:\n{}", list.len(), first.join("\n"));
}

/// Only in `make test-all`.
mod extended {
    use super::*;

    #[test]
    fn skep_differs_from_traefik_only_as_documented_and_admits_nothing_unauthorised() {
        let seed = std::env::var("SKEP_TEST_SEED").ok();
        let lab = Lab::new(1).unwrap().patient();
        let comparison = Comparison::new(&lab, seed.as_deref().unwrap_or("1"));
        let mut unused = documented_rules();
        for (profile, trusted) in PROFILES {
            comparison.deploy(profile, trusted);
            let report: Value = serde_json::from_str(&comparison.run_script("compare", profile)).unwrap();
            println!("{profile}, seed {}: {}", comparison.seed, report["counts"]);
            assert_empty(&report["admitted"], "requests were admitted that Traefik refused to authorise");
            assert_empty(&report["unexplained"], "differences have no rule");
            assert_empty(&report["unserved"], "sites served no request through both proxies");
            for (outcome, least) in [("served", 1000), ("unauthorised", 300)] {
                assert!(report["counts"][outcome].as_u64().unwrap() >= least, "too few requests were {outcome}");
            }
            let tolerated = report["tolerated"].as_object().unwrap();
            assert_eq!(tolerated.keys().cloned().collect::<BTreeSet<_>>(), documented_rules());
            unused.retain(|rule| tolerated[rule].as_u64() == Some(0));
            // Some random routers can match nothing, and an update may not replace served routers with refused ones.
            comparison.site.run("service rm site_app");
        }
        // Another seed may miss a rare difference.
        assert!(seed.is_some() || unused.is_empty(), "these differences no longer occur: {unused:?}");
    }
}
