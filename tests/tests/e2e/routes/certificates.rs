//! Certificates from the internal CA and from secrets, and where their keys are.

use std::fs;
use std::process::Command;

use skep_tests::api::finish;
use skep_tests::test_ca::TestCa;
use skep_tests::{Lab, wait_until};

use super::fixture::{LIMIT, Site, WEB, route_field};

#[test]
fn the_internal_ca_signs_names_wildcards_and_addresses_and_survives_a_reboot() {
    let lab = Lab::new(1).unwrap().patient();
    let (site, one) = (Site::new(&lab, 1), lab.node(1));
    let routes = format!("--route web.internal:80 --route *.example.com:80,tls=internal --route {}:80", one.address);
    site.create("web", &format!("--restart-delay 0s {routes}"));
    for url in [WEB, "https://any.example.com/", &format!("https://{}/", one.address)] {
        site.wait(one, url, 200);
    }
    assert_eq!(route_field(one, "web.internal", "TLS").unwrap(), "internal");
    let serial = site.certificate_field(one, WEB, "Serial Number");

    one.crash().unwrap();
    site.wait_refused(one, WEB);
    one.start_agent().unwrap();
    site.wait(one, WEB, 200);
    assert_eq!(site.certificate_field(one, WEB, "Serial Number"), serial);
}

#[test]
fn secret_update_replaces_a_certificate_and_no_file_has_its_key() {
    const URL: &str = "https://shop.example.com/";
    let lab = Lab::new(2).unwrap().patient();
    let site = Site::new(&lab, 1);
    let ca = TestCa::create(&lab.directory().join("ca")).unwrap();
    site.trust(&fs::read_to_string(&ca.root).unwrap());
    let [first, second] = ["first", "second"].map(|name| ca.issue(name, "DNS:*.example.com").unwrap());
    site.run_with_file("secret create tls", &first);
    site.create("shop", "--route shop.example.com:80,tls=secret:tls");
    site.wait_everywhere(URL);
    assert_eq!(site.certificate_field(lab.node(2), URL, "Subject"), "CN = first");
    let tasks = site.run("service ps -q shop");

    site.run_with_file("secret update tls", &second);
    for node in &lab.nodes {
        wait_until(LIMIT, "the second certificate", || {
            let subject = site.certificate_field(node, URL, "Subject");
            (subject == "CN = second").then_some(()).ok_or(subject)
        });
    }
    assert_eq!(site.run("service ps -q shop"), tasks);

    for file in [first, second] {
        let pem = fs::read_to_string(&file).unwrap();
        let key_line = pem.lines().skip_while(|line| !line.contains("PRIVATE KEY")).nth(2).unwrap();
        let mut grep = Command::new("grep");
        grep.args(["-rlsF", "--devices=skip", "-e", key_line]).arg(&file);
        grep.args(lab.nodes.iter().flat_map(|node| [&node.root, &node.run_root, &node.home]));
        assert_eq!(finish(&mut grep).stdout.trim_end(), file.to_str().unwrap());
    }
}
