//! What a service was given is not lost by a later change of something else, and what a change says is not passed over.

use skep_tests::{Lab, swarm};

/// A swarm of one node, with the stack `app` of the service `web`.
struct Web(Lab);

impl Web {
    fn with(keys: &str) -> Self {
        let web = Self(Lab::new(1).unwrap());
        swarm::init(web.0.node(1));
        web.deploy(keys);
        web
    }

    fn deploy(&self, keys: &str) {
        let file = self.0.node(1).home.join("compose.yaml");
        std::fs::write(&file, format!("services:\n  web: {{image: nginx, {keys}}}\n")).unwrap();
        self.0.node(1).skep(&["stack", "deploy", "-c", file.to_str().unwrap(), "app"]).ok();
    }

    fn update(&self, flags: &str) {
        self.0.node(1).skep(&Vec::from_iter(format!("service update -d {flags} app_web").split(' '))).ok();
    }

    fn told(&self, part: &str) -> String {
        self.0.node(1).skep(&["service", "inspect", "-f", &format!("{{{{json .Spec{part}}}}}"), "app_web"]).ok()
    }
}

#[test]
fn a_deploy_keeps_what_its_file_has_no_words_for() {
    let web = Web::with("hostname: web");
    web.update("--endpoint-idle-timeout 10m --placement-pref-add anti-affinity=service:db");
    let before = web.told("");
    web.deploy("hostname: web");
    assert_eq!(web.told(""), before);
}

#[test]
fn an_option_of_logs_is_for_the_driver_that_is_there() {
    let web = Web::with("logging: {driver: local, options: {max-file: '3'}}");
    web.update("--log-opt max-size=2m");
    let told = web.told(".TaskTemplate.LogDriver");
    assert!(["local", "max-file", "2m"].iter().all(|word| told.contains(word)), "{told}");
}

#[test]
fn an_option_of_the_swarms_logs_is_for_the_driver_that_is_there() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    swarm::init(node);
    node.skep(&["swarm", "update", "--log-driver", "syslog", "--log-opt", "syslog-address=udp://127.0.0.1:514"]).ok();
    node.skep(&["swarm", "update", "--log-opt", "syslog-format=rfc5424"]).ok();
    node.skep(&["service", "create", "-d", "--name", "web", "nginx"]).ok();
    swarm::wait_running(node, "web", 1);
    let told = node.skep(&["inspect", "-f", "{{json .HostConfig.LogConfig}}", &swarm::container_of(node, "web")]).ok();
    assert!(["\"syslog\"", "127.0.0.1", "rfc5424"].iter().all(|word| told.contains(word)), "{told}");
}

#[test]
fn who_ends_autoscaling_may_name_the_replicas() {
    let web = Web::with("hostname: web");
    web.update("--autoscale-min 2 --autoscale-max 3 --autoscale-cpu 50");
    web.update("--autoscale-max 0 --replicas 1");
    assert_eq!(web.told(".Mode.Replicated.Replicas"), "1");
}

#[test]
fn swap_goes_with_its_lines() {
    let web = Web::with("mem_limit: 64m, memswap_limit: 128m, mem_swappiness: 10");
    web.deploy("hostname: web");
    let told = web.told(".TaskTemplate.Resources");
    assert!(!told.contains("67108864") && !told.contains(":10"), "{told}");
}

#[test]
fn no_delay_is_not_the_usual_one() {
    let web = Web::with("deploy: {restart_policy: {condition: on-failure}}");
    web.deploy("deploy: {restart_policy: {condition: on-failure, delay: 0s}}");
    assert_eq!(web.told(".TaskTemplate.RestartPolicy.Delay"), "0");
}
