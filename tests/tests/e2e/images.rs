//! Images: pull, list, inspect, remove; mirrors, credentials, killed and concurrent pulls.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair as _};
use serde_json::{Value, json};
use skep_tests::images::{Blob, Format, Image, Manifest, tutorial};
use skep_tests::pty::Terminal;
use skep_tests::rogue::{Fault, RogueRegistry};
use skep_tests::{Lab, Node, program, wait_until};

pub(crate) fn rogue(lab: &Lab, port: u16, fault: Fault) -> RogueRegistry {
    let address = SocketAddr::new(IpAddr::V4(lab.gateway()), port);
    let image = tutorial::busybox("latest", Format::OciIndex).unwrap();
    RogueRegistry::start(&lab.switch, address, &[image], fault).unwrap()
}

fn files_larger_than(directory: &Path, limit: u64) -> Vec<String> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let kind = entry.file_type().unwrap();
        if kind.is_dir() {
            found.extend(files_larger_than(&entry.path(), limit));
        } else if kind.is_file() && entry.metadata().unwrap().len() > limit {
            found.push(entry.path().display().to_string());
        }
    }
    found
}

fn ids(node: &Node) -> Vec<String> {
    let listed = node.skep(&["images", "-q", "--no-trunc"]).ok();
    listed.lines().map(ToOwned::to_owned).collect()
}

#[test]
fn image_pull_and_list_output_matches_docker() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let image = tutorial::busybox("1.28.3", Format::Docker).unwrap();
    let output = node.skep(&["pull", "busybox:1.28.3"]).ok();
    for expected in [
        "1.28.3: Pulling from library/busybox",
        "Pull complete",
        &format!("Digest: {}", image.digest()),
        "Status: Downloaded newer image for busybox:1.28.3",
        "docker.io/library/busybox:1.28.3",
    ] {
        assert!(output.contains(expected), "no {expected:?} in:\n{output}");
    }
    let second_pull = node.skep(&["pull", "busybox:1.28.3"]).ok();
    assert!(second_pull.contains("Status: Image is up to date for busybox:1.28.3"), "{second_pull}");
    assert_eq!(node.skep(&["pull", "-q", "nginx"]).ok(), "docker.io/library/nginx:latest");

    let listed = node.skep(&["images"]).ok();
    let header: Vec<&str> = listed.lines().next().unwrap().split_whitespace().collect();
    assert_eq!(header.join(" "), "REPOSITORY TAG IMAGE ID CREATED SIZE");
    assert!(listed.lines().any(|line| line.starts_with("busybox ") && line.contains(" 1.28.3 ")), "{listed}");
    assert!(listed.lines().any(|line| line.starts_with("nginx ") && line.contains(" latest ")), "{listed}");

    let inspect = |format: &str| node.skep(&["inspect", "--format", format, "nginx"]).ok();
    assert_eq!(inspect("{{.Architecture}}"), "amd64", "the decoy for another processor was chosen");
    assert_eq!(inspect("{{json .Config.Cmd}}"), r#"["nginx","-g","daemon off;"]"#);
    let nginx = tutorial::nginx("latest", Format::DockerList, skep_tests::images::layer::Packing::Gzip).unwrap();
    assert!(inspect("{{json .RepoDigests}}").contains(nginx.digest()));

    let id = node.skep(&["images", "-q", "busybox"]).ok();
    let removed = node.skep(&["rmi", "busybox:1.28.3"]).ok();
    assert!(removed.contains("Untagged: busybox:1.28.3"), "{removed}");
    assert!(removed.contains(&format!("Deleted: sha256:{id}")), "{removed}");
    node.skep(&["rmi", "nginx"]).ok();
    assert_eq!(ids(node), Vec::<String>::new());
    let leftovers = files_larger_than(&node.root.join("images"), 100_000);
    assert_eq!(leftovers, Vec::<String>::new(), "removed images still use the disk");
}

#[test]
fn pull_accepts_all_docker_image_reference_forms() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let digest = tutorial::busybox("1.28.3", Format::Docker).unwrap().digest().to_owned();
    for reference in [
        "busybox:1.28.3",
        "library/busybox:1.28.3",
        "docker.io/busybox:1.28.3",
        "index.docker.io/library/busybox:1.28.3",
        &format!("busybox@{digest}"),
        &format!("{}:5000/library/busybox:1.28.3", lab.gateway()),
    ] {
        let tag = node.skep(&["run", "--rm", reference, "cat", "/etc/busybox-tag"]).ok();
        assert_eq!(tag, "1.28.3", "{reference}");
    }
}

#[test]
fn image_layers_apply_whiteouts_and_opaque_dirs_in_both_formats() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    for tag in ["latest", "alpine"] {
        let image = format!("nginx:{tag}");
        let files = |directory: &str| node.skep(&["run", "--rm", &image, "ls", "-A", directory]).ok();
        assert_eq!(files("/usr/share/nginx/html"), "index.html", "{image}: opaque directory");
        let conf = files("/etc/nginx");
        assert!(conf.contains("nginx.conf") && !conf.contains("removed"), "{image}: whiteout: {conf}");
        let page = node.skep(&["run", "--rm", &image, "cat", "/usr/share/nginx/html/index.html"]).ok();
        assert!(page.contains(&tutorial::welcome(tag)), "{page}");
        let mode = node.skep(&["run", "--rm", &image, "stat", "-c", "%a", "/tmp"]).ok();
        assert_eq!(mode, "1777", "{image}");
    }
}

#[test]
fn image_platform_is_taken_from_index_rather_than_config() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    // The image's config names the host's platform.
    let mut image = tutorial::busybox("listed", Format::Oci).unwrap();
    let Manifest { media_type, blob } = &image.manifests[0];
    let media_types = (*media_type, "application/vnd.oci.image.index.v1+json");
    let index = json!({"schemaVersion": 2, "mediaType": media_types.1, "manifests": [{
        "mediaType": media_types.0, "digest": blob.digest, "size": blob.bytes.len(),
        "platform": {"os": "linux", "architecture": "s390x"},
    }]});
    image.manifests.push(Manifest { media_type: media_types.1, blob: Blob::new(index.to_string().into_bytes()) });
    lab.push(&image).unwrap();
    let run = |platform: &str, pull: &str| {
        node.skep(&["run", "--rm", "--platform", platform, "--pull", pull, "busybox:listed", "cat", "/etc/busybox-tag"])
    };
    assert_eq!(run("linux/s390x", "missing").ok(), "listed");
    assert_eq!(run("linux/s390x", "never").ok(), "listed");
    run("linux/mips64", "never").fails_saying(125, &["does not match the specified platform (linux/mips64)"]);
    let warned = |image: &str, platform: &str| {
        let pulled = node.skep(&["pull", "-q", "--platform", platform, image]);
        assert_eq!(pulled.code, 0, "{pulled}");
        pulled.stderr.contains("does not match the specified platform")
    };
    assert!(!warned("busybox:listed", "linux/s390x"));
    assert!(warned("busybox:1.28.3", "linux/s390x"));
    node.skep(&["rmi", "busybox:listed"]).ok();
}

#[test]
fn concurrent_pulls_succeed_and_killed_pull_leaves_no_partial_image() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let pulls: Vec<_> = (0..3).map(|_| node.spawn(&["pull", "nginx:alpine"]).unwrap()).collect();
    for pull in pulls {
        pull.finish(Duration::from_secs(60)).unwrap().ok();
    }
    assert_eq!(ids(node).len(), 1);
    node.skep(&["rmi", "nginx:alpine"]).ok();

    let registry = rogue(&lab, 5001, Fault::Halting);
    let reference = format!("{}:5001/library/busybox", lab.gateway());
    let pull = node.spawn(&["pull", &reference]).unwrap();
    wait_until(Duration::from_secs(60), "the layer to be on its way", || {
        let received = registry.requests();
        received.iter().any(|line| line.contains("/blobs/")).then_some(()).ok_or(format!("{received:?}"))
    });
    kill(Pid::from_raw(i32::try_from(pull.pid()).unwrap()), Signal::SIGKILL).unwrap();
    pull.finish(Duration::from_secs(60)).unwrap().fails(137);
    assert_eq!(ids(node), Vec::<String>::new(), "half an image is not an image");
    drop(registry);
    let _registry = rogue(&lab, 5002, Fault::None);
    let reference = format!("{}:5002/library/busybox", lab.gateway());
    assert_eq!(node.skep(&["run", "--rm", &reference, "cat", "/etc/busybox-tag"]).ok(), "latest");
    node.skep(&["rmi", &reference]).ok();
    let leftovers = files_larger_than(&node.root.join("images"), 100_000);
    assert_eq!(leftovers, Vec::<String>::new(), "the killed pull left something behind");
}

#[test]
fn pull_draws_progress_on_a_terminal() {
    let lab = Lab::new(1).unwrap();
    let command = lab.node(1).command(&["pull", "nginx"]);
    let mut terminal = Terminal::start(&command, 30, 120).unwrap();
    assert_eq!(terminal.finish().unwrap(), 0);
    let screen = terminal.screen();
    assert!(screen.contains("Pull complete"), "{screen}");
    assert!(screen.contains('\u{1b}'), "progress is drawn, not listed: {screen}");
}

#[test]
fn pull_tries_mirrors_first_and_falls_back_to_registry() {
    let lab = Lab::new(1).unwrap();
    let mut node = lab.node(1).clone();
    let gateway = lab.gateway();
    let mirror = rogue(&lab, 5003, Fault::None);
    node.root = lab.directory().join("mirrored");
    node.run_root = lab.directory().join("mirrored-run");
    node.registries = lab.directory().join("mirrors.conf");
    fs::write(
        &node.registries,
        format!(
            "[[registry]]\nprefix = \"docker.io\"\nlocation = \"{gateway}:5000\"\ninsecure = true\n\
             [[registry.mirror]]\nlocation = \"{gateway}:5999\"\ninsecure = true\n\
             [[registry.mirror]]\nlocation = \"{gateway}:5003\"\ninsecure = true\n"
        ),
    )
    .unwrap();
    node.skep(&["pull", "busybox"]).ok();
    assert!(mirror.requests().iter().any(|line| line.contains("/blobs/")), "the mirror was not asked");
    // The mirror has no nginx, so the pull falls back to the registry.
    node.skep(&["pull", "nginx"]).ok();
    let listed = node.skep(&["images", "--format", "{{.Repository}}:{{.Tag}}"]).ok();
    assert!(listed.contains("busybox:latest") && listed.contains("nginx:latest"), "{listed}");
}

#[test]
fn pull_honours_proxy_environment_variables() {
    let lab = Lab::new(1).unwrap();
    let proxy = rogue(&lab, 5008, Fault::None);
    let (gateway, address) = (lab.gateway().to_string(), format!("http://{}:5008", lab.gateway()));
    // Nothing listens on this port.
    let reference = format!("{gateway}:5009/library/busybox");
    let pull = |variables: &[(&str, &str)]| {
        let mut node = lab.node(1).clone();
        node.environment.extend(variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())));
        node.skep(&["pull", &reference])
    };
    pull(&[("HTTP_PROXY", address.as_str()), ("NO_PROXY", gateway.as_str())]).fails(1);
    assert_eq!(proxy.requests(), Vec::<String>::new());
    pull(&[("HTTP_PROXY", address.as_str())]).ok();
    let proxied = proxy.requests();
    let blob_prefix = format!("GET http://{gateway}:5009/v2/library/busybox/blobs/");
    assert!(proxied.iter().any(|line| line.starts_with(&blob_prefix)), "{proxied:#?}");
}

#[test]
fn proxy_variables_do_not_divert_the_loopback_connection_of_oci_client() {
    let lab = Lab::new(1).unwrap();
    let proxy = rogue(&lab, 5008, Fault::None);
    let mut pull = lab.node(1).command(&["pull", "busybox"]);
    for name in ["HTTP_PROXY", "http_proxy", "HTTPS_PROXY", "ALL_PROXY"] {
        pull.env(name, format!("http://{}:5008", lab.gateway()));
    }
    program::run(pull.env("NO_PROXY", lab.gateway().to_string())).unwrap().ok();
    assert_eq!(proxy.requests(), Vec::<String>::new());
}

#[test]
fn pull_and_push_work_on_a_host_without_ca_certificates() {
    let lab = Lab::new(1).unwrap();
    let copy = format!("{}:5000/copy", lab.gateway());
    let hide =
        r#"for at in /etc/ssl /etc/pki; do [ ! -d $at ] || /bin/busybox mount -t tmpfs none $at; done; exec "$@""#;
    for arguments in [&["pull", "busybox"][..], &["tag", "busybox", &copy], &["push", &copy]] {
        let mut unshare = std::process::Command::new("/usr/bin/unshare");
        unshare.args(["--mount", "/bin/sh", "-ec", hide, "sh"]);
        program::run(&mut lab.node(1).command_by(unshare, arguments)).unwrap().ok();
    }
}

#[test]
fn pull_does_not_use_the_loopback_interface_of_the_host() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.namespace.ip(&["link set lo down"]).unwrap();
    node.skep(&["pull", "busybox"]).ok();
}

#[test]
fn registry_login_works_with_basic_and_bearer_auth() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let pair = || ("someone".to_owned(), "a secret".to_owned());
    for (port, fault) in [(5004, Fault::Basic(pair().0, pair().1)), (5005, Fault::Bearer(pair().0, pair().1))] {
        let _registry = rogue(&lab, port, fault.clone());
        let server = format!("{}:{port}", lab.gateway());
        let reference = format!("{server}/library/busybox");
        node.skep(&["pull", &reference]).fails_saying(1, &[&server]);
        node.skep(&["login", "-u", "someone", "-p", "wrong", &server]).fails_saying(1, &["unauthorized"]);
        node.skep(&["pull", &reference]).fails(1);
        let output = node.skep(&["login", "-u", "someone", "-p", "a secret", &server]).ok();
        assert!(output.contains("Login Succeeded"), "{fault:?}: {output}");
        let config = fs::read_to_string(node.home.join(".docker/config.json")).unwrap();
        assert!(config.contains(&server) && !config.contains("a secret"), "{config}");
        node.skep(&["pull", &reference]).ok();
        node.skep(&["rmi", &reference]).ok();
        let relogin = node.skep(&["login", &server]);
        assert!(
            relogin.stderr.starts_with("Authenticating with existing credentials... [Username: someone]\n"),
            "{relogin}"
        );
        assert_eq!(relogin.ok(), "Login Succeeded");
        node.skep(&["logout", &server]).ok();
        node.skep(&["login", &server]).fails_saying(1, &["cannot perform an interactive login"]);
        node.skep(&["pull", &reference]).fails(1);
    }
}

#[test]
fn pull_uses_credentials_from_podman_auth_json() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let _registry = rogue(&lab, 5006, Fault::Basic("someone".to_owned(), "a secret".to_owned()));
    let server = format!("{}:5006", lab.gateway());
    let reference = format!("{server}/library/busybox");
    node.skep(&["pull", &reference]).fails_saying(1, &[&server]);
    let directory = node.home.join(".config/containers");
    fs::create_dir_all(&directory).unwrap();
    // Podman can scope credentials to a namespace; those of another namespace do not apply.
    for (space, code) in [("other", 1), ("library", 0)] {
        let auths = json!({"auths": {format!("{server}/{space}"): {"auth": "c29tZW9uZTphIHNlY3JldA=="}}});
        fs::write(directory.join("auth.json"), auths.to_string()).unwrap();
        assert_eq!(node.skep(&["pull", &reference]).code, code, "{space}");
    }
}

#[test]
fn login_stores_credentials_in_helper_named_by_docker_config() {
    let lab = Lab::new(1).unwrap();
    let mut node = lab.node(1).clone();
    let _registry = rogue(&lab, 5007, Fault::Basic("someone".to_owned(), "a secret".to_owned()));
    let server = format!("{}:5007", lab.gateway());
    let reference = format!("{server}/library/busybox");
    let file = node.home.join(".docker/config.json");
    fs::create_dir_all(node.home.join(".docker")).unwrap();
    fs::write(&file, r#"{"credsStore": "lab"}"#).unwrap();
    let login = ["login", "-u", "someone", "-p", "a secret", &server];
    let missing = "docker-credential-lab cannot get credentials: it is not in PATH";
    node.skep(&["pull", &reference]).fails_saying(1, &["pull access denied", missing]);
    node.skep(&login).fails_saying(1, &["docker-credential-lab cannot store credentials: it is not in PATH"]);

    let programs = lab.directory().join("programs");
    let (stored, call_log) = (programs.join("kept"), programs.join("asked"));
    let text = format!(
        r#"case $1 in
store) exec /bin/cat >{0} ;;
erase) exec /bin/rm {0} ;;
get) echo >>{1}; /bin/grep -sF "\"$(/bin/cat)\"" {0} && exit ;;
esac
echo credentials not found in native keychain
exit 1"#,
        stored.display(),
        call_log.display()
    );
    program::script(&programs.join("docker-credential-lab"), &text).unwrap();
    node.environment.push(("PATH".to_owned(), programs.display().to_string()));
    node.skep(&["pull", &reference]).fails_saying(1, &["pull access denied"]);
    let done = node.skep(&login);
    assert!(!done.stderr.contains("unencrypted"), "{done}");
    assert_eq!(done.ok(), "Login Succeeded");
    let account = json!({"ServerURL": server, "Username": "someone", "Secret": "a secret"});
    assert_eq!(serde_json::from_slice::<Value>(&fs::read(&stored).unwrap()).unwrap(), account);
    let config: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    assert_eq!(config, json!({"credsStore": "lab", "auths": {server.clone(): {}}}));
    fs::remove_file(&call_log).unwrap();
    node.skep(&["pull", &reference]).ok();
    assert_eq!(fs::read(&call_log).unwrap(), b"\n", "once, however many ways lead to the registry");
    assert_eq!(node.skep(&["logout", &server]).ok(), format!("Removing login credentials for {server}"));
    assert!(!stored.exists());
    node.skep(&["pull", &reference]).fails(1);
}

/// Signs images as cosign does.
struct Signer(EcdsaKeyPair);

impl Signer {
    fn new() -> Signer {
        let (kind, random) = (&ECDSA_P256_SHA256_ASN1_SIGNING, SystemRandom::new());
        let secret = EcdsaKeyPair::generate_pkcs8(kind, &random).unwrap();
        Signer(EcdsaKeyPair::from_pkcs8(kind, secret.as_ref(), &random).unwrap())
    }

    /// The policy requirement that images are signed with this key, whatever their tags.
    fn requirement(&self) -> Value {
        // The SubjectPublicKeyInfo prefix of a P-256 key.
        let mut der = STANDARD.decode("MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgA=").unwrap();
        der.extend_from_slice(self.0.public_key().as_ref());
        let pem = format!("-----BEGIN PUBLIC KEY-----\n{}\n-----END PUBLIC KEY-----\n", STANDARD.encode(der));
        let identity = json!({"type": "matchRepository"});
        json!({"type": "sigstoreSigned", "keyData": STANDARD.encode(pem), "signedIdentity": identity})
    }

    /// The signature artifact to push alongside an image.
    fn sign(&self, image: &Image) -> Image {
        let payload = json!({"critical": {
            "type": "cosign container image signature",
            "image": {"docker-manifest-digest": image.digest()},
            "identity": {"docker-reference": format!("docker.io/{}", image.repository)},
        }, "optional": null});
        let (payload, config) = (Blob::new(payload.to_string().into_bytes()), Blob::new(b"{}".to_vec()));
        let signature = self.0.sign(&SystemRandom::new(), &payload.bytes).unwrap();
        let media_type = "application/vnd.oci.image.manifest.v1+json";
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": media_type,
            "config": {
                "mediaType": "application/vnd.oci.image.config.v1+json",
                "digest": config.digest,
                "size": config.bytes.len(),
            },
            "layers": [{
                "mediaType": "application/vnd.dev.cosign.simplesigning.v1+json",
                "digest": payload.digest,
                "size": payload.bytes.len(),
                "annotations": {"dev.cosignproject.cosign/signature": STANDARD.encode(signature)},
            }],
        });
        Image {
            repository: image.repository.clone(),
            tag: format!("{}.sig", image.digest().replace(':', "-")),
            blobs: vec![payload, config],
            manifests: vec![Manifest { media_type, blob: Blob::new(manifest.to_string().into_bytes()) }],
        }
    }
}

#[test]
fn pull_enforces_signature_policy() {
    let lab = Lab::new(1).unwrap();
    let mut image = tutorial::busybox("latest", Format::OciIndex).unwrap();
    "strict/app".clone_into(&mut image.repository);
    lab.push(&image).unwrap();
    let mut node = lab.node(1).clone();
    node.home = lab.directory().join("strict");
    let directory = node.home.join(".config/containers");
    fs::create_dir_all(directory.join("registries.d")).unwrap();
    let default_config = "default-docker:\n  use-sigstore-attachments: true\n";
    fs::write(directory.join("registries.d/lab.yaml"), default_config).unwrap();
    let demand = |requirement: Value| {
        let policy =
            json!({"default": [{"type": "reject"}], "transports": {"docker": {"docker.io/strict": [requirement]}}});
        fs::write(directory.join("policy.json"), policy.to_string()).unwrap();
    };
    let pull = || node.skep(&["pull", "strict/app"]);
    let (signer, other) = (Signer::new(), Signer::new());

    demand(signer.requirement());
    pull().fails_saying(1, &["strict/app:latest is not signed", "it has no signature"]);
    lab.push(&signer.sign(&image)).unwrap();
    pull().ok();
    // The signature has a tag of its own.
    let all = node.skep(&["pull", "-a", "strict/app"]).ok();
    assert!(all.contains(".sig: Pulling from strict/app\nSkipped: not an image"), "{all}");
    assert!(all.contains("Status: Image is up to date for strict/app"), "{all}");
    demand(other.requirement());
    pull().fails_saying(1, &["it is signed with another key"]);
    demand(json!({"type": "reject"}));
    pull().fails_saying(1, &["strict/app:latest may not be pulled"]);
    node.skep(&["pull", "busybox"]).fails_saying(1, &["busybox:latest may not be pulled", "default"]);
    // The policy is not checked for images that are already local.
    assert_eq!(node.skep(&["run", "--rm", "strict/app", "echo", "here"]).ok(), "here");
    fs::write(directory.join("policy.json"), "{").unwrap();
    pull().fails_saying(1, &["policy.json is malformed", "line 1"]);
    node.skep(&["rmi", "strict/app"]).ok();
}
