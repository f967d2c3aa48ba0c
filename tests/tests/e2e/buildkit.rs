//! `build` by BuildKit: Debian's dockerd has one, to which a bridge of the test's leads.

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

/// A dockerd's BuildKit, and a node whose builds are its.
struct Builder {
    // Before the lab, which ends what it has started.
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

    fn command(&self, words: &[&str], context: &Path) -> Command {
        // Its dockerd has no bridge.
        let flags = ["build", "--network=none", context.to_str().unwrap()];
        let mut command = self.lab.node(1).command(&[flags.as_slice(), words].concat());
        command.env("BUILDKIT_HOST", &self.address).env("TOKEN", "a token");
        command
    }

    fn build(&self, words: &[&str], context: &Path) -> Finished {
        run(&mut self.command(words, context)).unwrap()
    }
}

/// The address of the BuildKit that docker's API at `socket` has, for who knows nothing of that API.
fn bridge(path: &Path, socket: &Path) -> String {
    let (listener, socket) = (UnixListener::bind(path).unwrap(), socket.to_owned());
    thread::spawn(move || listener.incoming().for_each(|client| lead(client.unwrap(), &socket)));
    format!("unix://{}", path.display())
}

/// Connects a client to docker's BuildKit, which is behind a request for another protocol.
fn lead(client: UnixStream, socket: &Path) {
    let mut docker = UnixStream::connect(socket).unwrap();
    docker.write_all(b"POST /grpc HTTP/1.1\r\nHost: docker\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n\r\n").unwrap();
    let mut answer = Vec::new();
    while !answer.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        docker.read_exact(&mut byte).unwrap();
        answer.extend(byte);
    }
    assert!(answer.starts_with(b"HTTP/1.1 101 "), "{}", String::from_utf8_lossy(&answer));
    let (asking, answering) = (client.try_clone().unwrap(), docker.try_clone().unwrap());
    thread::spawn(move || pass(asking, docker, ask_for_files));
    thread::spawn(move || pass(answering, client, |_| ()));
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

/// This BuildKit keeps its images to itself. Where it is asked for one, it is asked for the files instead, in as many bytes: in
/// the place of `exporter: "docker"` there is `exporter: "tar"`, and a field that nobody knows.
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
    fn buildkit_builds_for_a_node() {
        let builder = Builder::start();
        let dockerfile = "FROM busybox:1.28.3 AS base\nARG WORD\n\
        RUN --mount=type=secret,id=TOKEN echo \"$WORD, $(cat /run/secrets/TOKEN)\" | tee /word\n\
        FROM scratch AS files\nCOPY --from=base /word /\nCOPY . /sent/\nFROM base\nRUN echo on the way && exit 3\n";
        let files = [("Dockerfile", dockerfile), (".dockerignore", "*.log\n!b.log\n"), ("a.log", ""), ("b.log", "b")];
        let context = builder.context("context", &files);
        let out = builder.lab.directory().join("out");
        let words = ["--target=files", "--build-arg=WORD=a word", "--secret=id=TOKEN", "-o", out.to_str().unwrap()];
        let said = builder.build(&words, &context);
        assert!(said.stderr.contains(" a word, a token\n") && said.stderr.contains("] COPY . /sent/\n"), "{said}");
        said.ok();
        assert_eq!(fs::read_to_string(out.join("word")).unwrap(), "a word, a token\n");
        assert!(out.join("sent/b.log").exists() && !out.join("sent/a.log").exists());
        let again =
            builder.build(&["--target=files", "--build-arg=WORD=a word", "--secret=id=TOKEN", "-o", "-"], &context);
        assert!(again.stderr.contains(" CACHED\n"), "{again}");
        let details = builder.lab.directory().join("details.json");
        let other = builder.lab.directory().join("other");
        let more = ["--metadata-file", details.to_str().unwrap(), "-o", other.to_str().unwrap()];
        let words = [words.as_slice(), &more].concat();
        let raw = run(builder.command(&words, &context).env("BUILDKIT_PROGRESS", "rawjson")).unwrap();
        let told = raw.stderr.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        assert!(
            told.flat_map(|told| told["vertexes"].as_array().cloned().unwrap_or_default())
                .any(|step| step["cached"] == true)
        );
        assert!(serde_json::from_slice::<Value>(&fs::read(&details).unwrap()).unwrap().is_object());

        let said = builder.build(&["-q"], &context);
        said.fails_saying(1, &[" > [stage-2 1/1] RUN echo on the way", " on the way\n------", "exit code: 3"]);
        let dockerfile = "FROM busybox:1.28.3\nRUN tail=un && echo beg$tail && sleep 1000\n";
        let forever = builder.context("forever", &[("Dockerfile", dockerfile)]);
        let mut terminal = Terminal::start(&builder.command(&[], &forever), 30, 100).unwrap();
        terminal.expect(" begun").unwrap();
        terminal.send("\x03").unwrap();
        assert_eq!(terminal.finish().unwrap(), 130);
        assert!(terminal.screen().contains("the build was canceled"), "{}", terminal.screen());

        let node = builder.lab.node(1);
        let nobody =
            node.command(&["build", context.to_str().unwrap()]).env("BUILDKIT_HOST", "unix:///nowhere").output();
        assert!(
            String::from_utf8(nobody.unwrap().stderr).unwrap().contains("cannot reach BuildKit at unix:///nowhere")
        );
    }

    #[test]
    fn an_image_that_buildkit_has_built_is_run_here() {
        let builder = Builder::start();
        let node = builder.lab.node(1);
        // The files that this build makes are those of an archive of an image.
        let context = builder
            .context("image", &[("Dockerfile", "FROM scratch\nCOPY . /\n"), (".dockerignore", "Dockerfile\n.*")]);
        let archive = builder.lab.directory().join("image.tar");
        node.skep(&["pull", "-q", "busybox:1.28.3"]).ok();
        node.skep(&["save", "-o", archive.to_str().unwrap(), "busybox:1.28.3"]).ok();
        node.skep(&["rmi", "busybox:1.28.3"]).ok();
        tar::Archive::new(File::open(&archive).unwrap()).unpack(&context).unwrap();
        let id = context.join(".id");
        let said = builder.build(&["-t", "busybox:1.28.3", "--iidfile", id.to_str().unwrap()], &context).ok();
        assert!(said.ends_with("Successfully tagged busybox:1.28.3"), "{said}");
        let id = fs::read_to_string(&id).unwrap();
        let is_run = || {
            assert_eq!(node.skep(&["images", "-q", "--no-trunc"]).ok(), id);
            assert_eq!(node.skep(&["run", "--rm", "busybox:1.28.3", "cat", "/etc/busybox-tag"]).ok(), "1.28.3");
            node.skep(&["rmi", "busybox:1.28.3"]).ok();
        };
        is_run();

        // Docker's clients ask the node's API for the same, and for an image that their daemon keeps.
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
