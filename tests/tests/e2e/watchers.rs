//! Programs that watch a host and its swarm through the Docker socket: Traefik, and a replay of Portainer's requests.

use std::time::Duration;

use serde_json::Value;
use skep_tests::api::{Api, newest};
use skep_tests::{Lab, swarm, wait_until};

use crate::strange_clients::curl;

/// A swarm of one node, whose API is served.
fn serve(name: &str) -> (Lab, Api) {
    let lab = Lab::new(1).unwrap();
    let api = Api::serve(lab.node(1), name).unwrap();
    swarm::init(lab.node(1));
    (lab, api)
}

/// Runs Traefik in a container, as its users do. The binary is bind-mounted; the nginx image provides its dynamic loader.
fn start_traefik(api: &Api, program: &str) {
    let mounts = [format!("{program}:/traefik:ro"), format!("{}:/var/run/docker.sock", api.socket.display())];
    let options = ["run", "-d", "--name", "traefik", "--network", "back", "-p", "8080:80", "-v", &mounts[0], "-v"];
    let traefik_args = [
        "/traefik",
        "--entrypoints.web.address=:80",
        "--global.checknewversion=false",
        "--providers.docker.exposedbydefault=false",
        "--providers.swarm.exposedbydefault=false",
        "--providers.swarm.refreshseconds=1",
    ];
    api.docker(&[&options[..], &[&mounts[1], "nginx"], &traefik_args].concat()).ok();
    api.docker(&["network", "connect", "front", "traefik"]).ok();
}

/// The endpoints from which Portainer takes its snapshot of a host, and the fields that it displays.
const PORTAINER_REQUESTS: [(&str, &[&str]); 14] = [
    ("/info", &["/ID", "/ServerVersion", "/NCPU", "/MemTotal", "/Driver", "/DockerRootDir", "/LoggingDriver"]),
    ("/info", &["/Plugins/Volume/0", "/Plugins/Network/0", "/Plugins/Log/0", "/Swarm/NodeID", "/Swarm/Cluster/ID"]),
    ("/version", &["/Version", "/ApiVersion", "/Os", "/Arch", "/KernelVersion", "/Components/0/Name"]),
    ("/containers/json?all=1&size=1", &["/0/Id", "/0/Names/0", "/0/State", "/0/Status", "/0/SizeRw", "/0/SizeRootFs"]),
    ("/containers/json?all=1", &["/0/Labels", "/0/ImageID", "/0/Ports/0/PrivatePort", "/0/NetworkSettings/Networks"]),
    (
        "/containers/site/json",
        &["/Id", "/Name", "/State/Running", "/Config/Labels", "/HostConfig/Binds/0", "/Mounts/0"],
    ),
    ("/images/json", &["/0/Id", "/0/RepoTags/0", "/0/Size", "/0/Created"]),
    ("/volumes", &["/Volumes/0/Name", "/Volumes/0/CreatedAt", "/Volumes/0/Driver", "/Volumes/0/Mountpoint"]),
    ("/networks", &["/0/Id", "/0/Name", "/0/Scope", "/0/Driver", "/0/IPAM/Config", "/0/Labels", "/0/ConfigFrom"]),
    (
        "/nodes",
        &["/0/Description/Resources/NanoCPUs", "/0/Description/Resources/MemoryBytes", "/0/ManagerStatus/Leader"],
    ),
    ("/services?status=true", &["/0/Spec/Labels/com.docker.stack.namespace", "/0/ServiceStatus/RunningTasks"]),
    ("/tasks", &["/0/ServiceID", "/0/NodeID", "/0/Slot", "/0/Status/ContainerStatus/ContainerID"]),
    ("/swarm", &["/ID", "/JoinTokens/Worker", "/JoinTokens/Manager", "/TLSInfo/TrustRoot"]),
    ("/system/df", &["/LayersSize", "/Images/0/Size", "/Containers/0/SizeRw", "/Volumes/0/UsageData/Size"]),
];

#[test]
fn api_returns_all_fields_that_portainer_displays() {
    let (lab, api) = serve("portainer");
    api.docker(&["run", "-d", "--name", "site", "-v", "data:/data", "nginx"]).ok();
    let label = "com.docker.stack.namespace=app";
    api.docker(&["service", "create", "-d", "--name", "shop", "--label", label, "nginx"]).ok();
    swarm::wait_running(lab.node(1), "shop", 1);
    for (address, fields) in PORTAINER_REQUESTS {
        // These headers are meant for a Portainer agent that may sit in between.
        let headers = ["-H", "X-PortainerAgent-Target: node1", "-H", "X-PortainerAgent-Signature: c2lnbmVk"];
        let (status, body) = curl(&api, &[&headers[..], &[address]].concat());
        assert_eq!(status, 200, "{address}: {body}");
        let response: Value = serde_json::from_str(&body).unwrap();
        for field in fields {
            assert!(
                response.pointer(field).is_some_and(|value| !value.is_null()),
                "{address} has no {field}: {response}"
            );
        }
    }
}

/// Only in `make test-all`.
mod extended {
    use super::*;

    #[test]
    fn traefik_works_as_a_service_that_mounts_the_standard_docker_socket_path() {
        let lab = Lab::new(1).unwrap();
        let (node, file) = (lab.node(1), lab.directory().join("traefik.yaml"));
        swarm::init(node);
        let text = format!(
            "services:
  proxy:
    image: nginx
    command: /traefik --entrypoints.web.address=:80 --global.checknewversion=false --providers.swarm.refreshseconds=1
    ports: ['8080:80']
    volumes: ['{}:/traefik:ro', '/var/run/docker.sock:/var/run/docker.sock:ro']
  shop:
    image: nginx:alpine
    deploy:
      labels: ['traefik.http.routers.shop.rule=PathPrefix(`/`)', traefik.http.services.shop.loadbalancer.server.port=80]",
            newest("traefik").display()
        );
        std::fs::write(&file, text).unwrap();
        node.skep(&["stack", "deploy", "-d", "-c", &file.display().to_string(), "site"]).ok();
        swarm::wait_mesh(&lab, 8080, "nginx:alpine");
        node.kill_agent();
        node.start_agent().unwrap();
        wait_until(Duration::from_secs(30), "the agent to answer", || {
            let listed = node.skep(&["service", "ls"]);
            (listed.code == 0).then_some(()).ok_or(listed.stderr)
        });
        node.skep(&["service", "update", "-d", "--image", "nginx:latest", "site_shop"]).ok();
        swarm::wait_mesh(&lab, 8080, "nginx:latest");
    }

    #[test]
    fn traefik_finds_containers_and_services_by_their_labels() {
        let program = newest("traefik");
        let (lab, api) = serve("traefik");
        api.docker(&["network", "create", "back"]).ok();
        api.docker(&["network", "create", "-d", "overlay", "--attachable", "front"]).ok();
        start_traefik(&api, &program.display().to_string());
        let enabled = ["--label", "traefik.enable=true", "--label"];
        let site = ["run", "-d", "--name", "site", "--network", "back"];
        api.docker(&[&site[..], &enabled, &["traefik.http.routers.site.rule=Host(`site.test`)", "nginx"]].concat())
            .ok();
        let shop = ["service", "create", "-d", "--name", "shop", "--network", "front", "--label"];
        let port = "traefik.http.services.shop.loadbalancer.server.port=80";
        let rule = "traefik.http.routers.shop.rule=Host(`shop.test`)";
        api.docker(&[&shop[..], &[port], &enabled, &[rule, "nginx:alpine"]].concat()).ok();

        let wait_for_page = |host: &str, expected: &str| {
            let header = format!("Host: {host}");
            let curl_args = ["curl", "-sS", "--max-time", "5", "-H", &header, "http://127.0.0.1:8080/"];
            wait_until(Duration::from_secs(60), &format!("{host} to answer {expected:?}"), || {
                let page = lab.node(1).namespace.tool(&curl_args).map_err(|error| error.to_string())?;
                page.contains(expected).then_some(()).ok_or(page)
            });
        };
        wait_for_page("site.test", "nginx:latest");
        wait_for_page("shop.test", "nginx:alpine");
        api.docker(&["rm", "-f", "site"]).ok();
        wait_for_page("site.test", "404 page not found");
    }
}
