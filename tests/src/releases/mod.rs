//! Releases for the upgrade tests: the earlier ones and the data that they leave, and release directories of the binary under test.

mod acme;
mod history;
mod listings;
mod routes_and_backups;
mod states;
pub mod three_managers;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use flate2::Compression;
use flate2::write::GzEncoder;

use crate::images::layer::{LayerBuilder, Packing};
use crate::images::tutorial::busybox_program;
use crate::images::{Format, Image};
use crate::lab::Node;
use crate::program::tool;
use crate::{skep, swarm, wait_until};

/// An earlier release, one for each stored format. `.ci/releases` builds them.
#[derive(Debug, Clone, Copy)]
pub struct Earlier {
    /// The release's Git commit.
    pub commit: &'static str,
    /// The version that the release reports.
    pub version: &'static str,
    /// Whether the release supports secrets, stacks and volume affinity.
    pub has_stacks: bool,
    /// Whether the release supports HTTP routes and backups.
    pub has_routes_and_backups: bool,
    /// Whether the release stores stack releases, alerts, logs of removed tasks, task reasons, data IDs and backup checks.
    pub has_history: bool,
    /// Whether its data has every other kind of stored object too, such as configs, ACME accounts, and unfinished updates and releases.
    pub has_every_object: bool,
}

/// The first format.
pub const FIRST: Earlier = Earlier {
    commit: "f541cdc8",
    version: "0.1.0",
    has_stacks: false,
    has_routes_and_backups: false,
    has_history: false,
    has_every_object: false,
};
/// Release 0.1.0.
pub const SECOND: Earlier = Earlier {
    commit: "34976054",
    version: "0.1.0",
    has_stacks: true,
    has_routes_and_backups: false,
    has_history: false,
    has_every_object: false,
};
/// Release 0.2.0.
pub const THIRD: Earlier = Earlier {
    commit: "b8c88208",
    version: "0.2.0",
    has_stacks: true,
    has_routes_and_backups: true,
    has_history: false,
    has_every_object: false,
};
/// The preview of 0.3.0, which also reports version 0.2.0.
pub const FOURTH: Earlier = Earlier { commit: "28c5d20d", has_history: true, ..THIRD };
/// Release 0.3.0.
pub const FIFTH: Earlier = Earlier { commit: "b2828aa4", version: "0.3.0", has_every_object: true, ..FOURTH };
/// All of them, oldest first.
pub const ALL: [Earlier; 5] = [FIRST, SECOND, THIRD, FOURTH, FIFTH];
/// The only earlier release whose processes work together with those of this build.
pub const PREVIOUS: Earlier = FIFTH;

/// The image of [`Earlier::populate`]. It has no programs, so that a fixture is small: containers mount the machine's busybox.
pub const IMAGE: &str = "stored:1";

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures");

const STACK: &str = "
services:
  app:
    image: stored:1
    command: [/busybox, sleep, '100000']
    stop_grace_period: 0s
    volumes: [/usr/bin/busybox:/busybox:ro]
    secrets: [password]
    deploy: {placement: {constraints: [node.hostname == node1]}}
secrets:
  password: {external: true}
";

impl Earlier {
    /// Returns the path of the release's binary.
    ///
    /// # Errors
    /// The binary has not been built.
    pub fn binary(self) -> Result<PathBuf> {
        let path = skep::target().join("releases").join(self.commit).join("skep");
        ensure!(path.exists(), "{} is missing: run .ci/releases", path.display());
        Ok(path.canonicalize()?)
    }

    /// The archive of a node's root after [`Self::populate`].
    #[must_use]
    pub fn fixture(self) -> PathBuf {
        Path::new(FIXTURES).join(format!("{}.tar.gz", self.commit))
    }

    /// The archive of a lab's `node1/root` to `node3/root` after [`three_managers::populate`].
    #[must_use]
    pub fn swarm_fixture(self) -> PathBuf {
        Path::new(FIXTURES).join(format!("{}-swarm.tar.gz", self.commit))
    }

    /// Stores one of each kind of object on `node`, which is a manager called node1.
    ///
    /// # Errors
    /// The image or a file cannot be written.
    ///
    /// # Panics
    /// A command fails.
    pub fn populate(self, lab: &crate::Lab, node: &Node) -> Result<()> {
        let busybox = push_image(lab)?;
        node.skep(&["network", "create", "--subnet", "172.29.0.0/24", "local"]).ok();
        node.skep(&["network", "create", "-d", "overlay", "overlay"]).ok();
        let script = "echo started; echo run >>/data/runs; echo run >>/runs; exec /busybox sleep 100000";
        let flags = ["run", "-d", "--name", "box", "--network", "local", "-v", "data:/data", "--mount", &busybox];
        node.skep(&[&flags[..], &["-e", "COLOUR=blue", IMAGE, "/busybox", "sh", "-c", script]].concat()).ok();
        let flags = ["service", "create", "-d", "--name", "stored", "--network", "overlay", "--mount", &busybox];
        let extra_flags = ["--constraint", "node.hostname==node1", "--stop-grace-period", "0s"];
        node.skep(&[&flags[..], &extra_flags, &[IMAGE, "/busybox", "sleep", "100000"]].concat()).ok();
        swarm::wait_running(node, "stored", 1);
        if self.has_stacks {
            let (secret, stack) = (node.home.join("password"), node.home.join("stack.yaml"));
            fs::write(&secret, "sesame")?;
            fs::write(&stack, STACK)?;
            node.skep(&["secret", "create", "password", &secret.to_string_lossy()]).ok();
            node.skep(&["stack", "deploy", "-d", "-c", &stack.to_string_lossy(), "shop"]).ok();
            swarm::wait_running(node, "shop_app", 1);
        }
        if self.has_routes_and_backups {
            routes_and_backups::populate(lab, node, &busybox)?;
        }
        if self.has_every_object {
            acme::populate(lab, node, &busybox)?;
            states::populate(lab, node, &busybox)?;
        }
        if self.has_history {
            history::populate(lab, node, &busybox)?;
        }
        Ok(())
    }

    /// Reads and uses the history that [`Self::populate`] has stored. This changes it, so it can be called only once.
    ///
    /// # Errors
    /// A file is missing.
    ///
    /// # Panics
    /// A command fails, or prints something else than the release did.
    pub fn verify_history(self, lab: &crate::Lab, node: &Node) -> Result<()> {
        if self.has_history { history::verify(lab, node) } else { Ok(()) }
    }

    /// Reads the remaining objects that [`Self::populate`] has stored, and finishes its updates and its stack release. It can be called
    /// only once.
    ///
    /// # Errors
    /// A file is missing.
    ///
    /// # Panics
    /// A command fails, or prints something else than the release did.
    pub fn verify_other_objects(self, lab: &crate::Lab, node: &Node) -> Result<()> {
        if self.has_every_object {
            acme::verify(lab, node)?;
            states::verify(lab, node)?;
        }
        Ok(())
    }

    /// Uses the routes, certificates, backup target and repository that [`Self::populate`] has stored. This adds a
    /// backup, so it can be called only once.
    ///
    /// # Panics
    /// One of them does not work.
    pub fn verify_routes_and_backups(self, lab: &crate::Lab, node: &Node) {
        if self.has_routes_and_backups {
            routes_and_backups::verify_routes(lab, node);
            routes_and_backups::verify_backups(node, self.has_history);
        }
    }

    /// Checks the containers and services of [`Self::populate`]. The container `box` is running, and was started `starts` times.
    ///
    /// # Panics
    /// Something is missing.
    pub fn verify(self, node: &Node, starts: usize) {
        let inside = |container: &str, script: &str| node.skep(&["exec", container, "/busybox", "sh", "-c", script]);
        wait_until(Duration::from_secs(30), "the volume and the writable layer", || {
            let read = inside("box", "/busybox cat /data/runs /runs /from-image; echo \" $COLOUR\"");
            let expected = format!("{}image data blue\n", "run\n".repeat(2 * starts));
            (read.stdout == expected).then_some(()).ok_or(read.to_string())
        });
        assert_eq!(node.skep(&["logs", "box"]).ok().lines().collect::<Vec<_>>(), vec!["started"; starts]);
        let details = node.skep(&["inspect", "-f", "{{json .State}}\n{{json .NetworkSettings}}", "box"]).ok();
        assert!(details.contains(r#""IPAddress":"172.29.0."#), "{details}");
        assert!(node.skep(&["volume", "ls", "-q"]).ok().lines().any(|name| name == "data"));
        wait_in_task(node, "stored", "/busybox cat /from-image", "image data");
        if self.has_stacks {
            let stacks = if self.has_every_object { "gated\nshop" } else { "shop" };
            assert_eq!(node.skep(&["stack", "ls", "--format", "{{.Name}}"]).ok(), stacks);
            wait_in_task(node, "shop_app", "/busybox cat /run/secrets/password", "sesame");
        }
    }
}

/// Runs `script` in a task of `service` on `node` until it prints `expected`.
#[track_caller]
fn wait_in_task(node: &Node, service: &str, script: &str, expected: &str) {
    wait_until(Duration::from_secs(90), &format!("a task of {service} on {}", node.name), || {
        let name = swarm::containers(node).into_iter().find(|name| name.starts_with(&format!("{service}.")));
        let read = node.skep(&["exec", &name.ok_or("no container")?, "/busybox", "sh", "-c", script]);
        (read.stdout == expected).then_some(()).ok_or(read.to_string())
    });
}

/// Pushes [`IMAGE`], and returns the mount that gives it its program.
fn push_image(lab: &crate::Lab) -> Result<String> {
    let mut layer = LayerBuilder::default();
    layer.file("from-image", 0o644, b"image data")?;
    let layers = [layer.finish(Packing::Gzip)?];
    lab.push(&Image::build("library/stored", "1", Format::Docker, &layers, &serde_json::json!({}))?)?;
    Ok(format!("type=bind,source={},target=/busybox,readonly", busybox_program()?.display()))
}

/// Gives `node` the address that it advertises in a fixture's swarm, which is the same in every lab, and returns it.
///
/// # Errors
/// The address cannot be added.
pub fn add_fixture_address(node: &Node) -> Result<String> {
    let address = format!("192.0.2.{}", node.address.octets()[3]);
    node.namespace.tool(&["ip", "address", "add", &format!("{address}/24"), "dev", "eth0"])?;
    Ok(address)
}

/// The binary under test with `mark` appended, which changes its checksum and nothing else.
///
/// # Errors
/// The binary cannot be read.
pub fn marked_binary(mark: &str) -> Result<Vec<u8>> {
    Ok([fs::read(skep::binary()?)?, mark.as_bytes().to_vec()].concat())
}

/// Writes a release with one tarball, as `make dist` names it, and returns the tarball's path.
///
/// # Errors
/// The release cannot be written.
pub fn write_release(directory: &Path, architecture: &str, binary: &[u8]) -> Result<PathBuf> {
    fs::create_dir_all(directory)?;
    let name = format!("skep-{}-linux-{architecture}", env!("CARGO_PKG_VERSION"));
    let path = directory.join(format!("{name}.tar.gz"));
    let mut archive = tar::Builder::new(GzEncoder::new(File::create(&path)?, Compression::none()));
    for (file, content) in [("bin/skep", binary), ("share/doc/skep/THIRD-PARTY-NOTICES", b"notices")] {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o755);
        archive.append_data(&mut header, format!("{name}/{file}"), content)?;
    }
    archive.into_inner()?.finish()?;
    tool(&["sh", "-c", "cd \"$0\" && sha256sum *.tar.gz >SHA256SUMS", &directory.to_string_lossy()])?;
    Ok(path)
}
