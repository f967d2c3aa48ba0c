//! Tests of image transfer: `save`, `load`, `history`, `push`, `pull -a`, `search`, `build`.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use skep_test_support::tar_builder;
use skep_tests::program::{run, start};
use skep_tests::pty::Terminal;
use skep_tests::{Lab, wait_until};

#[test]
fn saved_images_are_loaded_and_run() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    for image in ["busybox:1.28.3", "busybox:latest", "nginx"] {
        node.skep(&["pull", "-q", image]).ok();
    }
    let inspect = |name: &str| node.skep(&["inspect", "--format", "{{.Id}} {{.Descriptor.digest}}", name]).ok();
    let before = [inspect("busybox:1.28.3"), inspect("nginx")];
    let archive = lab.directory().join("images.tar");
    let path = archive.to_str().unwrap();
    node.skep(&["save", "-o", path, "busybox", "nginx:latest"]).ok();
    assert!(!lab.directory().join(".images.tar.tmp").exists());
    node.skep(&["rmi", "busybox:1.28.3", "busybox:latest", "nginx"]).ok();
    let loaded = node.skep(&["load", "--input", path]).ok();
    for name in ["busybox:1.28.3", "busybox:latest", "nginx:latest"] {
        assert!(loaded.contains(&format!("Loaded image: {name}")), "{loaded}");
    }
    assert_eq!([inspect("busybox:1.28.3"), inspect("nginx")], before);
    assert_eq!(node.skep(&["run", "--rm", "busybox:1.28.3", "cat", "/etc/busybox-tag"]).ok(), "1.28.3");

    // Through stdout and stdin, saving one image by ID, which stores no name in the archive.
    let id = node.skep(&["images", "-q", "--no-trunc", "busybox:1.28.3"]).ok();
    let mut save = node.command(&["image", "save", &id]);
    assert!(save.stdout(File::create(&archive).unwrap()).status().unwrap().success());
    node.skep(&["rmi", "busybox:1.28.3"]).ok();
    let load = node.command(&["load", "-q"]).stdin(File::open(&archive).unwrap()).output().unwrap();
    assert_eq!(String::from_utf8(load.stdout).unwrap(), format!("Loaded image ID: {id}\n"));
    node.skep(&["tag", &id, "busybox:latest"]).ok();
    node.skep(&["load", "-qi", path, "--platform", "linux/arm64"]).fails_saying(1, &["no image for linux/arm64"]);
}

#[test]
fn image_save_and_load_errors_match_docker_messages() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.skep(&["pull", "-q", "busybox"]).ok();
    let output_file = format!("{}/unsaved.tar", lab.directory().display());
    for (args, expected) in [
        (vec!["save", "nobody"], "No such image: nobody:latest"),
        (vec!["save", "-o", "/nowhere/x", "busybox"], "invalid output path: directory \"/nowhere\" does not exist"),
        (vec!["save", "-o", "/dev/null", "busybox"], "got a device"),
        (
            vec!["save", "--platform", "linux/arm64", "-o", &output_file, "busybox"],
            "does not match the specified platform",
        ),
        (vec!["rmi", "--platform", "linux/arm64", "busybox"], "does not match the specified platform"),
        (vec!["image", "inspect", "--platform", "linux/arm64", "busybox"], "does not match the specified platform"),
        (vec!["load", "-i", "/nowhere/x"], "open /nowhere/x: No such file or directory"),
        (vec!["load", "-i", "/etc/passwd"], "cannot read the archive"),
        (vec!["history", "nobody"], "No such image: nobody:latest"),
    ] {
        node.skep(&args).fails_saying(1, &[expected]);
    }
    for (args, expected) in [
        (["save", "busybox"].as_slice(), "cowardly refusing to save to a terminal. Use the -o flag or redirect"),
        (&["load"], "requested load from stdin, but stdin is empty"),
    ] {
        let mut terminal = Terminal::start(&node.command(args), 30, 200).unwrap();
        assert_eq!(terminal.finish().unwrap(), 1);
        assert!(terminal.screen().contains(expected), "{}", terminal.screen());
    }
}

#[test]
fn image_imported_from_an_archive_without_files_can_be_saved_and_loaded() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let path = |name: &str| lab.directory().join(name).display().to_string();
    std::fs::write(path("empty"), [0; 1024]).unwrap();
    let id = node.skep(&["import", &path("empty"), "empty"]).ok();
    node.skep(&["save", "-o", &path("saved.tar"), "empty"]).ok();
    node.skep(&["rmi", "empty"]).ok();
    node.skep(&["load", "-i", &path("saved.tar")]).ok();
    assert_eq!(node.skep(&["inspect", "--format", "{{.Id}}", "empty"]).ok(), id);
}

#[test]
fn import_of_an_empty_or_cut_archive_fails_and_moves_no_tag() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let path = lab.directory().join("archive");
    let import = |bytes: &[u8]| {
        fs::write(&path, bytes).unwrap();
        let running = start(node.command(&["import", "-", "app"]).stdin(File::open(&path).unwrap()));
        running.unwrap().finish(Duration::from_secs(60)).unwrap()
    };
    let gzip = |bytes: &[u8]| {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    };
    let zstd = |bytes: &[u8]| zstd::encode_all(bytes, 1).unwrap();
    // The second file's zeros look like an end marker.
    let archive = tar_builder::Builder::default().file("a", "a").file("b", &"\0".repeat(1024)).file("c", "c").end();
    for pack in [<[u8]>::to_vec as fn(&[u8]) -> Vec<u8>, gzip, zstd] {
        let id = import(&pack(&archive)).ok();
        for length in [0, 513, 1024, 2560, archive.len() - 1024] {
            import(&pack(&archive[..length])).fails_saying(1, &["truncated"]);
            assert_eq!(node.skep(&["inspect", "--format", "{{.Id}}", "app"]).ok(), id, "{length}");
        }
    }
}

#[test]
fn load_and_imports_reject_a_gzip_archive_with_a_wrong_or_missing_checksum() {
    use std::io::Read;

    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let path = lab.directory().join("archive").display().to_string();
    std::fs::write(&path, [0; 1024]).unwrap();
    node.skep(&["import", &path, "app"]).ok();
    node.skep(&["save", "-o", &path, "app"]).ok();
    node.skep(&["rmi", "app"]).ok();
    let mut gzip = Vec::new();
    flate2::read::GzEncoder::new(std::fs::File::open(&path).unwrap(), flate2::Compression::fast())
        .read_to_end(&mut gzip)
        .unwrap();
    let checksum_offset = gzip.len() - 8;
    let mut wrong_checksum = gzip.clone();
    wrong_checksum[checksum_offset] ^= 1;
    for (damaged, reasons) in [(&wrong_checksum[..], &["checksum"][..]), (&gzip[..checksum_offset], &[])] {
        std::fs::write(&path, damaged).unwrap();
        node.skep(&["load", "-i", &path]).fails_saying(1, &["copy the archive again"]);
        node.skep(&["import", &path, "app"]).fails_saying(1, reasons);
        node.skep(&["volume", "import", "data", &path]).fails_saying(1, reasons);
        assert_eq!(node.skep(&["images", "-q", "app"]).ok(), "");
    }
    // bsdtar pads its output with zeros.
    std::fs::write(&path, [gzip, vec![0; 512]].concat()).unwrap();
    assert!(node.skep(&["load", "-i", &path]).ok().contains("Loaded image: app:latest"));
}

#[test]
fn image_history_lists_one_row_per_layer() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.skep(&["pull", "-q", "nginx"]).ok();
    let id = node.skep(&["images", "-q", "--no-trunc", "nginx"]).ok();
    let listed = node.skep(&["history", "nginx"]).ok();
    let header: Vec<&str> = listed.lines().next().unwrap().split_whitespace().collect();
    assert_eq!(header.join(" "), "IMAGE CREATED CREATED BY SIZE COMMENT");
    let layers = node.skep(&["inspect", "--format", "{{len .RootFS.Layers}}", "nginx"]).ok().parse::<usize>().unwrap();
    assert_eq!(listed.lines().count(), layers + 1);
    assert!(listed.lines().nth(1).unwrap().starts_with(&id["sha256:".len()..][..12]), "{listed}");
    assert!(listed.lines().skip(2).all(|line| line.starts_with("<missing>")), "{listed}");
    assert_eq!(node.skep(&["image", "history", "-q", "--no-trunc", "nginx"]).ok().lines().next(), Some(id.as_str()));
    let plain = node.skep(&["history", "-H=false", "--format", "{{.CreatedSince}} {{.CreatedBy}}", "nginx"]).ok();
    assert!(plain.lines().all(|line| line.starts_with("2024-01-01T00:00:") && line.ends_with("Z lab")), "{plain}");
}

#[test]
fn pushed_images_can_be_pulled_by_another_node() {
    let lab = Lab::new(2).unwrap();
    let (one, other) = (lab.node(1), lab.node(2));
    let repository = format!("{}:5000/team/app", lab.gateway());
    one.skep(&["pull", "-q", "busybox:1.28.3"]).ok();
    one.skep(&["pull", "-q", "nginx"]).ok();
    for (image, tag) in [("busybox:1.28.3", "one"), ("nginx", "two"), ("nginx", "latest")] {
        one.skep(&["tag", image, &format!("{repository}:{tag}")]).ok();
    }
    let output = one.skep(&["push", &format!("{repository}:one")]).ok();
    assert!(output.starts_with(&format!("The push refers to repository [{repository}]")), "{output}");
    // The registry has the layers under another name.
    assert!(output.contains(": Mounted from library/busybox") && !output.contains("Pushed"), "{output}");
    let digest = one.skep(&["inspect", "--format", "{{.Descriptor.digest}}", "busybox:1.28.3"]).ok();
    assert!(output.lines().last().unwrap().starts_with(&format!("one: digest: {digest} size: ")), "{output}");
    assert!(one.skep(&["image", "push", &format!("{repository}:one")]).ok().contains(": Layer already exists"));
    assert_eq!(one.skep(&["push", "-qa", &repository]).ok(), repository);

    let output = other.skep(&["pull", "-a", &repository]).ok();
    for tag in ["one", "two", "latest"] {
        assert!(output.contains(&format!("{tag}: Pulling from team/app")), "{output}");
    }
    assert!(output.ends_with(&format!("Status: Downloaded newer image for {repository}\n{repository}")), "{output}");
    let tag = other.skep(&["run", "--rm", &format!("{repository}:one"), "cat", "/etc/busybox-tag"]).ok();
    assert_eq!(tag, "1.28.3");
    let digests = other.skep(&["inspect", "--format", "{{json .RepoDigests}}", &format!("{repository}:one")]).ok();
    assert!(digests.contains(&digest), "{digests}");

    one.skep(&["push", "-a", &format!("{repository}:one")]).fails_saying(1, &["tag can't be used with --all-tags/-a"]);
    one.skep(&["pull", "-a", "busybox:1.28.3"]).fails_saying(1, &["tag can't be used with --all-tags/-a"]);
    one.skep(&["push", &format!("{repository}:3")]).fails_saying(1, &["tag does not exist"]);
    one.skep(&["push", "nobody"]).fails_saying(1, &["An image does not exist locally with the tag: nobody"]);

    let (address, server) = serve_search(&lab, 5001);
    let found = one.skep(&["search", "--filter", "stars=2", &format!("{address}/app")]).ok();
    let lines: Vec<String> = found.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
    let described = "team/app An application with a description that is lo… 5 [OK]";
    assert_eq!(lines, ["NAME DESCRIPTION STARS OFFICIAL", described]);
    assert!(server.join().unwrap().starts_with("GET /v1/search?q=app&n=25 HTTP/1.1"));
    one.skep(&["search", "--limit", "101", "x"]).fails_saying(1, &["limit 101 is outside the range of [1, 100]"]);
}

/// Serves one search request on `port` (see [`listen`]); the thread returns the request.
pub(crate) fn serve_search(lab: &Lab, port: u16) -> (String, JoinHandle<String>) {
    let (address, listener) = listen(lab, port);
    (address, thread::spawn(move || answer_search(&listener)))
}

/// A registry address and its listener. The port must be one that is allowed to use plain HTTP.
pub(crate) fn listen(lab: &Lab, port: u16) -> (String, TcpListener) {
    let address = format!("{}:{port}", lab.gateway());
    let listener = lab.switch.inside({
        let address = address.clone();
        move || Ok(TcpListener::bind(address)?)
    });
    (address, listener.unwrap())
}

/// Returns the first plain HTTP request and its connection. Clients may try HTTPS first.
pub(crate) fn first_request(listener: &TcpListener) -> (TcpStream, String) {
    loop {
        let (mut connection, _) = listener.accept().unwrap();
        let mut request = vec![0; 4096];
        let count = connection.read(&mut request).unwrap();
        if request.starts_with(b"GET") {
            return (connection, String::from_utf8_lossy(&request[..count]).into_owned());
        }
    }
}

/// Responds to one search, and returns the request.
fn answer_search(listener: &TcpListener) -> String {
    let (mut connection, request) = first_request(listener);
    let body = r#"{"results":[{"name":"team/app","description":"An application with a description that is long","star_count":5,
        "is_official":true},{"name":"other","description":null,"star_count":1}]}"#;
    let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len());
    connection.write_all(response.as_bytes()).unwrap();
    request
}

#[test]
fn images_are_built_without_another_program() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let context = lab.directory().join("context");
    fs::create_dir(&context).unwrap();
    fs::write(context.join("page"), "a page\n").unwrap();
    let dockerfile = "FROM busybox:1.28.3 AS base\nARG WORD\nCOPY page /page\nRUN echo \"$WORD\" >/word\n\
        FROM base\nRUN rm /page\n";
    fs::write(context.join("Dockerfile"), dockerfile).unwrap();
    let (path, id) = (context.to_str().unwrap(), context.join("id"));
    let args = ["build", "--target", "base", "--build-arg", "WORD=a word", "--label", "k=v"];
    let rest = ["-t", "made", "-t", "made:2", "--iidfile", id.to_str().unwrap(), path];
    let args = [args.as_slice(), &rest].concat();
    let progress = |args: &[&str]| {
        let finished = node.skep(args);
        assert_eq!(finished.code, 0, "{finished}");
        finished.stderr
    };
    let build_log = progress(&args);
    assert!(build_log.contains("[base 2/3] COPY page /page") && build_log.contains(" DONE "), "{build_log}");
    assert_eq!(node.skep(&["run", "--rm", "made:2", "cat", "/page", "/word"]).ok(), "a page\na word");
    let inspected = node.skep(&["inspect", "--format", "{{.Id}} {{.Config.Labels.k}}", "made"]).ok();
    assert_eq!(inspected, format!("{} v", fs::read_to_string(&id).unwrap()));
    // Unchanged steps come from the cache, unless `--no-cache` is passed.
    let plainly = || (progress(&["build", "--iidfile", id.to_str().unwrap(), path]), fs::read_to_string(&id).unwrap());
    let ((before, first_id), (rebuilt, second_id)) = (plainly(), plainly());
    assert_eq!([&before, &rebuilt].map(|log| log.matches("CACHED").count()), [1, 3], "{before}{rebuilt}");
    assert_eq!(first_id, second_id);
    let no_cache_args =
        ["build", "--isolation=chroot", "--no-cache", "--rm=false", "--force-rm", "--compress", "--cache-from"];
    let uncached = progress(&[no_cache_args.as_slice(), &["made:1", "-c", "512", "--squash", path]].concat());
    assert!(!uncached.contains("CACHED"), "{uncached}");
    // The registry has no such image, so the local one is used.
    fs::write(context.join("Dockerfile"), "FROM docker.io/library/made:2\nCOPY page /other\n").unwrap();
    let quiet_output = node.skep(&["image", "build", "-q", path]).ok();
    assert!(quiet_output.starts_with("sha256:") && quiet_output.lines().count() == 1, "{quiet_output}");
    assert_eq!(node.skep(&["ps", "-aq"]).ok(), "");
    let cached = || node.skep(&["system", "df", "--format", "{{.Type}} {{.TotalCount}} {{.Size}}"]).ok();
    assert!(!cached().contains("Build Cache 0 "), "{}", cached());
    node.skep(&["image", "prune", "-af"]).ok();
    assert!(!node.skep(&["builder", "prune", "-af"]).ok().ends_with(" 0B"));
    assert!(cached().contains("Build Cache 0 0B"), "{}", cached());
    for flag in ["--output=out", "--sbom=true", "--provenance=mode=max"] {
        let name = flag.split('=').next().unwrap();
        node.skep(&["build", flag, path]).fails_saying(1, &[name, " requires BuildKit: set BUILDKIT_HOST"]);
    }
    node.skep(&["build", "--push", path]).fails_saying(1, &["tag is needed when pushing to registry"]);
}

#[test]
fn build_pushes_image_and_cache_to_registry() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let context = lab.directory().join("context");
    fs::create_dir(&context).unwrap();
    fs::write(context.join("Dockerfile"), "FROM busybox:1.28.3\nRUN echo made >/made\nRUN echo more >/more\n").unwrap();
    let build = |args: &[&str]| {
        let flags = ["build", "--isolation=chroot", "--provenance=false", context.to_str().unwrap()];
        node.skep(&[flags.as_slice(), args].concat())
    };
    let (image, cache) = (format!("{}:5000/team/made:1", lab.gateway()), format!("{}:5000/team/steps", lab.gateway()));
    let metadata = lab.directory().join("told.json");
    let output =
        build(&["--push", "-t", &image, "--cache-to", &cache, "--metadata-file", metadata.to_str().unwrap()]).ok();
    let metadata: Value = serde_json::from_slice(&fs::read(&metadata).unwrap()).unwrap();
    assert_eq!(metadata["image.name"], image);
    let digest = metadata["containerimage.digest"].as_str().unwrap();
    assert!(output.contains(&format!("\n1: digest: {digest} size: ")), "{output}");
    node.skep(&["rmi", &image]).ok();
    node.skep(&["pull", "-q", &format!("{}@{digest}", image.trim_end_matches(":1"))]).ok();

    node.skep(&["image", "prune", "-af"]).ok();
    node.skep(&["builder", "prune", "-af"]).ok();
    let rebuilt = build(&["--cache-from", &format!("type=registry,ref={cache}:latest")]);
    assert_eq!(rebuilt.stderr.matches("CACHED").count(), 2, "{rebuilt}");
    rebuilt.ok();
}

#[test]
fn killed_build_leaves_no_process_or_container() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let build = |step: &str| {
        let context = lab.directory().join(step.replace(' ', "-"));
        fs::create_dir(&context).unwrap();
        fs::write(context.join("Dockerfile"), format!("FROM busybox:1.28.3\n{step}\n")).unwrap();
        let mut command = node.command(&["build"]);
        command.arg(&context);
        command
    };
    let seconds = 10_000_000 + std::process::id();
    let sleeps = || {
        let cmdline = format!("sleep\0{seconds}\0");
        let mut processes = fs::read_dir("/proc").unwrap().flatten();
        processes.any(|entry| fs::read(entry.path().join("cmdline")).is_ok_and(|found| found == cmdline.as_bytes()))
    };
    let killed = start(&mut build(&format!("RUN exec sleep {seconds}"))).unwrap();
    wait_until(Duration::from_secs(60), "the step", || sleeps().then_some(()).ok_or_else(String::new));
    kill(Pid::from_raw(killed.pid().try_into().unwrap()), Signal::SIGKILL).unwrap();
    wait_until(Duration::from_secs(60), "the step to end", || (!sleeps()).then_some(()).ok_or_else(String::new));
    run(&mut build("LABEL a=b")).unwrap().ok();
    wait_until(Duration::from_secs(60), "no container", || {
        let containers = node.skep(&["ps", "-aq"]).ok();
        containers.is_empty().then_some(()).ok_or(containers)
    });
    // This fails if another leftover process holds the killed build's output open.
    killed.finish(Duration::from_secs(60)).unwrap();
}

#[test]
fn cp_and_build_reject_an_archive_that_was_cut_between_two_files() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.skep(&["create", "--name", "app", "busybox"]).ok();
    let path = lab.directory().join("archive");
    let archive = tar_builder::Builder::default().file("Dockerfile", "FROM scratch\nCOPY . /").file("b", "b").end();
    let pipe = |arguments: &[&str], length: usize| {
        fs::write(&path, &archive[..length]).unwrap();
        let mut command = node.command(arguments);
        command.env("PATH", "/usr/bin:/bin").stdin(File::open(&path).unwrap());
        start(&mut command).unwrap().finish(Duration::from_secs(60)).unwrap()
    };
    pipe(&["cp", "-", "app:/tmp"], archive.len()).ok();
    for length in [0, 1024] {
        pipe(&["cp", "-", "app:/tmp"], length).fails_saying(1, &["no end marker"]);
    }
    pipe(&["build", "-"], 1024).fails_saying(1, &["no end marker"]);
}
