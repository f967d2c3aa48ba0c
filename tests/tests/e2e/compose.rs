//! Runs typical Compose files with Debian's Compose (the last Python version) and with the newest one.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use skep_tests::api::{Api, finish, newest, script};
use skep_tests::{Finished, Lab, program, wait_until};

const DEBIANS: &str = "/usr/bin/docker-compose";

/// Creates projects for one Compose implementation.
struct Compose<'a> {
    lab: &'a Lab,
    api: &'a Api,
    program: &'a Path,
}

/// Does the same with Debian's Compose and, in `make test-all`, the current one.
fn each_compose(name: &str, work: impl Fn(&Compose<'_>)) {
    let lab = Lab::new(1).unwrap();
    let api = Api::serve(lab.node(1), name).unwrap();
    for program in
        [PathBuf::from(DEBIANS)].into_iter().chain(skep_tests::api::is_test_all().then(|| newest("docker-compose")))
    {
        work(&Compose { lab: &lab, api: &api, program: &program });
    }
}

impl Compose<'_> {
    /// A project of `tests/clients`, copied to where containers may write.
    fn project(&self, name: &str) -> Project<'_> {
        let directory = self.lab.directory().join(name);
        // The previous Compose used the same directory, because a project is named after its directory.
        fs::remove_dir_all(&directory).ok();
        program::run(Command::new("cp").arg("-r").arg(script(name)).arg(&directory)).unwrap().ok();
        Project { compose: self, directory }
    }

    fn is_newest(&self) -> bool {
        self.program != Path::new(DEBIANS)
    }
}

struct Project<'a> {
    compose: &'a Compose<'a>,
    directory: PathBuf,
}

impl Project<'_> {
    fn command(&self, args: &[&str]) -> Command {
        let Compose { api, program, .. } = self.compose;
        let mut command = api.command(program);
        command.args(args).current_dir(&self.directory).env("SOCKET", &api.socket).env("DOCKER_BUILDKIT", "0");
        command
    }

    #[track_caller]
    fn run(&self, args: &[&str]) -> Finished {
        finish(&mut self.command(args))
    }
}

#[test]
fn docker_compose_runs_application_with_proxy_and_data() {
    each_compose("shop", |compose| {
        let node = compose.lab.node(1);
        let shop = compose.project("shop");
        for args in [&["config", "-q"][..], &["pull"], &["build"], &["up", "-d"]] {
            shop.run(args).ok();
        }
        let page = || node.namespace.tool(&["curl", "-sS", "--max-time", "5", "http://127.0.0.1:8090/"]);
        wait_until(Duration::from_secs(30), "the proxy to answer", || {
            page().map_err(|error| error.to_string()).and_then(|page| (page == "hello").then_some(()).ok_or(page))
        });
        let listed = shop.run(&["ps"]).ok();
        // The newest Compose uses hyphens in generated names.
        assert!(listed.replace('-', "_").contains("shop_app_1") && listed.contains("(healthy)"), "{listed}");
        assert!(shop.run(&["logs", "--no-color", "app"]).ok().contains("somebody asks http://store/word"));
        inside(&shop);

        shop.run(&["up", "-d", "--scale", "app=2"]).ok();
        assert_eq!(shop.run(&["ps", "-q", "app"]).ok().lines().count(), 2);
        // A recreated service keeps its data, and unchanged services keep their containers.
        let proxy = shop.run(&["ps", "-q", "proxy"]).ok();
        shop.run(&["up", "-d", "--force-recreate", "--no-deps", "store"]).ok();
        wait_until(Duration::from_secs(30), "the new store to answer", || {
            let fetched = shop.run(&["exec", "-T", "app", "sh", "-c", "wget -q -O - $STORE"]);
            (fetched.code == 0 && fetched.stdout.trim() == "a word").then_some(()).ok_or_else(|| fetched.to_string())
        });
        shop.run(&["up", "-d"]).ok();
        assert_eq!(shop.run(&["ps", "-q", "proxy"]).ok(), proxy);
        shop.run(&["restart", "-t", "1", "store"]).ok();
        assert_eq!(shop.run(&["run", "--rm", "app", "echo", "once"]).ok(), "once");
        for args in [&["top"][..], &["images"], &["port", "proxy", "80"], &["pause", "app"], &["unpause", "app"]] {
            shop.run(args).ok();
        }
        if compose.is_newest() {
            what_is_new(&shop);
        }
        shop.run(&["down", "-v", "--rmi", "local", "-t", "1"]).ok();
        let label = "label=com.docker.compose.project=shop";
        for args in [["ps", "-aq"], ["network", "ls"], ["volume", "ls"]] {
            let remaining = node.skep(&[&args[..], &["--filter", label, "--format", "{{.Name}}"]].concat()).ok();
            assert_eq!(remaining, "", "{args:?}");
        }
    });
}

/// Checks that the services reach each other, and that commands in them report their exit codes.
fn inside(shop: &Project<'_>) {
    assert_eq!(shop.run(&["exec", "-T", "proxy", "wget", "-q", "-O", "-", "http://app:8000"]).ok(), "hello");
    assert_eq!(
        shop.run(&["exec", "-T", "app", "sh", "-c", "id -u; nslookup backend >/dev/null && echo known"]).ok(),
        "1000\nknown"
    );
    shop.run(&["exec", "-T", "store", "sh", "-c", "echo a word >/usr/share/nginx/html/word; exit 3"]).fails(3);
}

/// Checks the features that the Python Compose lacks.
fn what_is_new(shop: &Project<'_>) {
    shop.run(&["up", "-d", "--wait", "--scale", "app=2"]).ok();
    shop.run(&["scale", "app=1"]).ok();
    let health = shop.run(&["ps", "--format", "{{.Service}} {{.State}} {{.Health}}", "app"]).ok();
    assert_eq!(health, "app running healthy");
    let listed = shop.run(&["ls"]).ok();
    assert!(listed.lines().any(|line| line.starts_with("shop ") && line.contains("running(3)")), "{listed}");
    assert!(shop.run(&["stats", "--no-stream"]).ok().contains("shop-store-1"));
    assert_eq!(shop.run(&["volumes", "--format", "{{.Name}}"]).ok(), "shop_data");
    shop.run(&["cp", "proxy:/etc/nginx/nginx.conf", "copied"]).ok();
    let read = |name: &str| fs::read_to_string(shop.directory.join(name)).unwrap();
    assert_eq!(read("copied"), read("proxy.conf"));
}

#[test]
fn compose_runs_legacy_files_and_host_monitoring_agents() {
    each_compose("blog", |compose| {
        let blog = compose.project("blog");
        let output = blog.run(&["up", "--no-color", "--exit-code-from", "backup"]);
        // Compose's event watcher can crash without failing the command.
        assert!(!output.stderr.contains("Traceback"), "{output}");
        let output = output.ok();
        assert!(output.contains("/var/lib/db") && output.contains("a post"), "{output}");
        blog.run(&["up", "-d", "--scale", "blog=2"]).ok();
        assert_eq!(blog.run(&["ps", "-q", "blog"]).ok().lines().count(), 2);
        blog.run(&["exec", "-T", "db", "ls", "/var/lib/db"]).ok();
        assert!(blog.run(&["logs", "--no-color", "backup"]).ok().contains("a post"));
        blog.run(&["rm", "-s", "-f", "-v"]).ok();
        blog.run(&["down"]).ok();

        let agent = compose.project("agent");
        agent.run(&["up", "-d", "--scale", "agent=2"]).ok();
        assert_eq!(agent.run(&["ps", "-q"]).ok().lines().count(), 2);
        wait_until(Duration::from_secs(30), "what it sees", || {
            let output = agent.run(&["logs", "--no-color"]).ok();
            let all = ["node1", "/host/proc/1/comm", "there"].iter().all(|expected| output.contains(expected));
            all.then_some(()).ok_or(output)
        });
        agent.run(&["exec", "-T", "agent", "grep", "collector", "/etc/hosts"]).ok();
        agent.run(&["down", "-t", "0"]).ok();
    });
}
