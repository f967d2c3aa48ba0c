//! Tests of `build` with BuildKit, using the one in Debian's dockerd through a socket bridge.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;

use serde_json::Value;
use skep_tests::api::{Api, finish};
use skep_tests::dockerd::Dockerd;
use skep_tests::program::run;
use skep_tests::pty::Terminal;
use skep_tests::{Finished, Lab};

/// A dockerd's BuildKit, and a node that builds with it.
struct Builder {
    // Declared before the lab so that it is dropped first; the lab then kills any processes that it started.
    _daemon: Dockerd,
    lab: Lab,
    address: String,
}

impl Builder {
    fn start() -> Self {
        let lab = Lab::new(1).unwrap();
        let daemon = Dockerd::start(&lab, lab.node(1), &["--bridge=none", "--iptables=false"]).unwrap();
        Self { address: bridge(&lab.directory().join("docker/buildkit"), &daemon.socket), lab, _daemon: daemon }
    }

    /// A directory with these files, to be built.
    fn context(&self, name: &str, files: &[(&str, &str)]) -> PathBuf {
        let directory = self.lab.directory().join(name);
        fs::create_dir_all(&directory).unwrap();
        files.iter().for_each(|(name, text)| fs::write(directory.join(name), text).unwrap());
        directory
    }

    fn command(&self, args: &[&str], context: &Path) -> Command {
        // The test's dockerd has no bridge network.
        let flags = ["build", "--network=none", context.to_str().unwrap()];
        let mut command = self.lab.node(1).command(&[flags.as_slice(), args].concat());
        command.env("BUILDKIT_HOST", &self.address).env("TOKEN", "a token");
        command
    }

    fn build(&self, args: &[&str], context: &Path) -> Finished {
        run(&mut self.command(args, context)).unwrap()
    }
}

/// Exposes the BuildKit behind the Docker API at `socket` to plain BuildKit clients, and returns its address.
fn bridge(path: &Path, socket: &Path) -> String {
    let (listener, socket) = (UnixListener::bind(path).unwrap(), socket.to_owned());
    thread::spawn(move || listener.incoming().for_each(|client| relay_to_api(client.unwrap(), &socket)));
    format!("unix://{}", path.display())
}

/// Connects a client to Docker's BuildKit, which requires an HTTP protocol upgrade.
fn relay_to_api(client: UnixStream, socket: &Path) {
    let mut docker = UnixStream::connect(socket).unwrap();
    docker.write_all(b"POST /grpc HTTP/1.1\r\nHost: docker\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n\r\n").unwrap();
    let mut response = Vec::new();
    while !response.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        docker.read_exact(&mut byte).unwrap();
        response.extend(byte);
    }
    assert!(response.starts_with(b"HTTP/1.1 101 "), "{}", String::from_utf8_lossy(&response));
    let (from_client, from_docker) = (client.try_clone().unwrap(), docker.try_clone().unwrap());
    thread::spawn(move || pass(from_client, docker, ask_for_files));
    thread::spawn(move || pass(from_docker, client, |_| ()));
}

fn pass(mut from: UnixStream, mut to: UnixStream, change: fn(&mut [u8])) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(count @ 1..) = from.read(&mut buffer) {
        change(&mut buffer[..count]);
        if to.write_all(&buffer[..count]).is_err() {
            break;
        }
    }
    to.shutdown(Shutdown::Write).ok();
}

/// This BuildKit cannot export images, so image requests are rewritten to file exports of the same length: `exporter: "docker"` becomes
/// `exporter: "tar"`, padded with an unknown field.
fn ask_for_files(request: &mut [u8]) {
    let images: [(&[u8], &[u8]); 2] = [(b"\x1a\x06docker", b"\x1a\x03tar\xa0\x06\0"), (b"\x1a\x03oci", b"\x1a\x03tar")];
    for (image, files) in images {
        if let Some(at) = request.windows(image.len()).position(|bytes| bytes == image) {
            request[at..at + image.len()].copy_from_slice(files);
        }
    }
}

/// Only in `make test-all`.
mod extended {
    use super::*;

    #[test]
    fn build_with_buildkit_supports_args_secrets_cache_and_outputs() {
        let builder = Builder::start();
        let dockerfile = "FROM busybox:1.28.3 AS base\nARG WORD\n\
        RUN --mount=type=secret,id=TOKEN echo \"$WORD, $(cat /run/secrets/TOKEN)\" | tee /word\n\
        FROM scratch AS files\nCOPY --from=base /word /\nCOPY . /sent/\nFROM base\nRUN echo on the way && exit 3\n";
        let files = [("Dockerfile", dockerfile), (".dockerignore", "*.log\n!b.log\n"), ("a.log", ""), ("b.log", "b")];
        let context = builder.context("context", &files);
        let out = builder.lab.directory().join("out");
        let args = ["--target=files", "--build-arg=WORD=a word", "--secret=id=TOKEN", "-o", out.to_str().unwrap()];
        let result = builder.build(&args, &context);
        assert!(
            result.stderr.contains(" a word, a token\n") && result.stderr.contains("] COPY . /sent/\n"),
            "{result}"
        );
        result.ok();
        assert_eq!(fs::read_to_string(out.join("word")).unwrap(), "a word, a token\n");
        assert!(out.join("sent/b.log").exists() && !out.join("sent/a.log").exists());
        let rebuilt =
            builder.build(&["--target=files", "--build-arg=WORD=a word", "--secret=id=TOKEN", "-o", "-"], &context);
        assert!(rebuilt.stderr.contains(" CACHED\n"), "{rebuilt}");
        let details = builder.lab.directory().join("details.json");
        let other = builder.lab.directory().join("other");
        let extra_args = ["--metadata-file", details.to_str().unwrap(), "-o", other.to_str().unwrap()];
        let args = [args.as_slice(), &extra_args].concat();
        let raw = run(builder.command(&args, &context).env("BUILDKIT_PROGRESS", "rawjson")).unwrap();
        let progress = raw.stderr.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        assert!(
            progress
                .flat_map(|progress| progress["vertexes"].as_array().cloned().unwrap_or_default())
                .any(|step| step["cached"] == true)
        );
        assert!(serde_json::from_slice::<Value>(&fs::read(&details).unwrap()).unwrap().is_object());

        let result = builder.build(&["-q"], &context);
        result.fails_saying(1, &[" > [stage-2 1/1] RUN echo on the way", " on the way\n------", "exit code: 3"]);
        let dockerfile = "FROM busybox:1.28.3\nRUN tail=un && echo beg$tail && sleep 1000\n";
        let forever = builder.context("forever", &[("Dockerfile", dockerfile)]);
        let mut terminal = Terminal::start(&builder.command(&[], &forever), 30, 100).unwrap();
        terminal.expect(" begun").unwrap();
        terminal.send("\x03").unwrap();
        assert_eq!(terminal.finish().unwrap(), 130);
        assert!(terminal.screen().contains("the build was canceled"), "{}", terminal.screen());

        let node = builder.lab.node(1);
        let unreachable =
            node.command(&["build", context.to_str().unwrap()]).env("BUILDKIT_HOST", "unix:///nowhere").output();
        assert!(
            String::from_utf8(unreachable.unwrap().stderr)
                .unwrap()
                .contains("cannot reach BuildKit at unix:///nowhere")
        );
    }

    #[test]
    fn image_built_by_buildkit_is_loaded_and_runs() {
        let builder = Builder::start();
        let node = builder.lab.node(1);
        // The files that this build outputs form an image archive.
        let context = builder
            .context("image", &[("Dockerfile", "FROM scratch\nCOPY . /\n"), (".dockerignore", "Dockerfile\n.*")]);
        let archive = builder.lab.directory().join("image.tar");
        node.skep(&["pull", "-q", "busybox:1.28.3"]).ok();
        node.skep(&["save", "-o", archive.to_str().unwrap(), "busybox:1.28.3"]).ok();
        node.skep(&["rmi", "busybox:1.28.3"]).ok();
        tar::Archive::new(File::open(&archive).unwrap()).unpack(&context).unwrap();
        let id = context.join(".id");
        let output = builder.build(&["-t", "busybox:1.28.3", "--iidfile", id.to_str().unwrap()], &context).ok();
        assert!(output.ends_with("Successfully tagged busybox:1.28.3"), "{output}");
        let id = fs::read_to_string(&id).unwrap();
        let is_run = || {
            assert_eq!(node.skep(&["images", "-q", "--no-trunc"]).ok(), id);
            assert_eq!(node.skep(&["run", "--rm", "busybox:1.28.3", "cat", "/etc/busybox-tag"]).ok(), "1.28.3");
            node.skep(&["rmi", "busybox:1.28.3"]).ok();
        };
        is_run();

        // Docker clients build through the node's API, and request an image that stays in the daemon.
        let api = Api::serve_with(node, "builds", &[], &[("BUILDKIT_HOST", &builder.address)]).unwrap();
        let address = bridge(&builder.lab.directory().join("api"), &api.socket);
        let mut build = builder.command(&["-t", "busybox:1.28.3", "-o", "type=moby"], &context);
        run(build.env("BUILDKIT_HOST", address)).unwrap().ok();
        is_run();
        let docker = api.builder().unwrap();
        for choice in [None, Some(("DOCKER_BUILDKIT", "1"))] {
            let mut build = api.command(&docker);
            build.args(["build", "-q", "-t", "busybox:1.28.3"]).arg(&context).envs(choice);
            assert_eq!(finish(&mut build).ok(), id);
            is_run();
        }
    }
}
