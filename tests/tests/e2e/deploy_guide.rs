//! The stack file and the commands of docs/deploying.md, over OpenSSH. Node 1 is the manager, and the last node is the laptop.

use std::fs;
use std::process::Command;
use std::time::Duration;

use skep_tests::api::finish;
use skep_tests::ssh::Remote;
use skep_tests::{Finished, Lab, Node, manual, program, skep, swarm, wait_until};

const LIMIT: Duration = Duration::from_secs(180);
const SHOP: &str = "shop.example.internal";
/// The sections that the first two tests run.
const PRODUCTION: [&str; 5] =
    ["Deploy from a laptop", "Deploy from CI", "When a release fails", "Roll back", "Run a one-off task"];
const PREVIEWS: [&str; 2] = ["Staging and previews", "Remove a preview"];

const SCHEMA: &str = "create table if not exists visits (version int); create table if not exists holds (name text)";
const BAD_MIGRATION: &str = "drop table visits; alter table coupons add code text";

/// File names and the shell scripts in them.
type Scripts = &'static [(&'static str, &'static str)];

/// Each request writes to the database and returns the version. A row in `holds` delays a migration or a server's start.
const APPLICATION: Scripts = &[
    ("hold", r#"while psql -Atc 'table holds' 2>&- | grep -q "$1"; do echo "held $1"; sleep 0.3; done"#),
    ("migrate", r#"./hold "migrate$(cat version)"; psql -qc "$(cat migration.sql)""#),
    ("serve", r#"trap exit TERM; ./hold "web$(cat version)"; httpd -f -p 8000 & wait"#),
    ("report", "psql -Atc 'select count(*) from visits'"),
    (
        "cgi-bin/index.cgi",
        r#"version=$(cat /app/version)
psql -qc "insert into visits values ($version)" || printf 'Status: 500 Failed\r\n'
printf 'Content-Type: text/plain\r\n\r\n%s' "$version""#,
    ),
];

/// Replaces PostgreSQL in `make test`. Its client needs the server and the right password.
const MOCK_DATABASE: Scripts = &[
    ("serve", "trap exit TERM; cp $POSTGRES_PASSWORD_FILE /tmp/index.html; httpd -f -p 5432 -h /tmp & wait"),
    ("pg_isready", "wget -qO /dev/null http://127.0.0.1:5432/"),
    (
        "psql",
        r#"test "$(wget -qO- http://$PGHOST:5432/)" = "$PGPASSWORD"
case $2 in *coupons*) echo 'ERROR:  relation "coupons" does not exist' >&2; exit 1; esac"#,
    ),
];

struct Guide {
    remote: Remote,
    lab: Lab,
    page: String,
}

impl Guide {
    /// Forms the swarm, and publishes `postgres:17` as the image `base` with the scripts of `database`.
    fn new(lab: Lab, base: &str, database: Scripts) -> Self {
        let remote = Remote::start(&lab, 1).unwrap();
        // Names under .internal get their certificates from the swarm.
        let page = crate::manual::read_page(&lab, "docs/deploying.md").replace("example.com", "example.internal");
        let it = Self { remote, lab, page: page.replace("deploy@", "ops@").replace("\n$ ", "\nnode0# ") };
        swarm::init(it.manager());
        for worker in &it.members()[1..] {
            swarm::join(it.manager(), worker, "worker").ok();
            swarm::wait_status(it.manager(), &worker.name, "Ready");
        }
        it.manager().skep(&["swarm", "update", "--proxy", "on"]).ok();
        std::os::unix::fs::symlink(skep::binary().unwrap(), it.laptop().home.join("skep")).unwrap();
        it.write("exports", &format!("export COMMIT=4f2a1c SKEP_HOST={}\n", it.remote.url("ops")));
        it.write_context("database", &format!("FROM {base}\nCOPY . /bin/\nCMD [\"/bin/serve\"]"), database);
        it.write_context("shop", "FROM postgres:17\nWORKDIR /app\nCOPY . .\nCMD [\"./serve\"]", APPLICATION);
        it.write("shop/stack.yaml", it.page.split("```").find_map(|block| block.strip_prefix("yaml\n")).unwrap());
        it.set_version(1, SCHEMA);
        let name = format!("{}/library/postgres:17", it.lab.registry.address);
        it.sh(&format!(
            "unset SKEP_HOST; skep pull {base}; skep build -t postgres:17 -t {name} ../database; skep push {name}"
        ))
        .ok();
        it
    }

    fn manager(&self) -> &Node {
        self.lab.node(1)
    }

    fn members(&self) -> &[Node] {
        self.lab.nodes.split_last().unwrap().1
    }

    fn laptop(&self) -> &Node {
        self.lab.nodes.last().unwrap()
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.laptop().home.join(name), text).unwrap();
    }

    fn write_context(&self, directory: &str, dockerfile: &str, scripts: Scripts) {
        for (name, text) in scripts {
            let path = self.laptop().home.join(directory).join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            program::script(&path, &format!("set -eu\n{text}\n")).unwrap();
        }
        self.write(&format!("{directory}/Dockerfile"), dockerfile);
    }

    fn set_version(&self, version: u8, migration: &str) {
        self.write("shop/version", &version.to_string());
        self.write("shop/migration.sql", migration);
    }

    /// A script in the laptop's project, with the variables that the page has exported so far.
    fn shell(&self, script: &str) -> Command {
        let laptop = self.laptop().clone().with_binary("/bin/sh".into());
        self.remote.command(&laptop, &["-euc", &format!("cd ~/shop; . ~/exports; PATH=$HOME:$PATH; {script}")])
    }

    #[track_caller]
    fn sh(&self, script: &str) -> Finished {
        program::start(&mut self.shell(&format!("exec </dev/null; {script}"))).unwrap().finish(LIMIT).unwrap()
    }

    fn section(&self, title: &str) -> &str {
        self.page.split("\n## ").find(|section| section.starts_with(title)).expect(title)
    }

    /// Runs each command of a section once. It must exit with `code`, print what the page shows, and warn only about jobs.
    fn run_section(&self, title: &str, code: i32) {
        let run = |_, script: &str| {
            if script.starts_with("export ") {
                self.write("exports", &(fs::read_to_string(self.laptop().home.join("exports"))? + script));
            }
            let finished = self.sh(&format!("exec 2>&1; {script}"));
            assert_eq!(finished.code, code, "{finished}");
            let is_unexpected = |line: &str| line.starts_with("WARNING") && !line.contains("is a job");
            assert!(!finished.stdout.lines().any(is_unexpected), "{finished}");
            Ok(Finished { code: 0, ..finished })
        };
        manual::run(self.section(title), Duration::ZERO, run).unwrap();
    }

    fn request(&self, node: &Node, host: &str) -> Result<String, String> {
        let script = format!("exec curl -fksS -m 30 --resolve {host}:443:{} https://{host}/", node.address);
        finish(&mut self.shell(&script)).success().map_err(|error| error.to_string())
    }

    #[track_caller]
    fn assert_serves(&self, host: &str, version: u8) {
        for node in self.members() {
            assert_eq!(self.request(node, host), Ok(version.to_string()));
        }
    }

    #[track_caller]
    fn wait_for_output(&self, script: &str, expected: &str) {
        wait_until(LIMIT, expected, || {
            let finished = self.sh(script);
            if finished.stdout.contains(expected) { Ok(()) } else { Err(finished.to_string()) }
        });
    }
}

#[test]
fn deploy_guide_deploys_fails_and_rolls_back_as_written() {
    let it = Guide::new(Lab::new(2).unwrap(), "busybox", MOCK_DATABASE);
    let tested: String = PRODUCTION.iter().chain(&PREVIEWS).map(|title| it.section(title)).collect();
    assert_eq!(manual::count_commands(&tested).unwrap(), manual::count_commands(&it.page).unwrap());
    let [laptop, ci, failure, rollback, one_off] = PRODUCTION;
    it.run_section(laptop, 0);
    it.assert_serves(SHOP, 1);
    it.set_version(2, SCHEMA);
    it.run_section(ci, 0);
    it.set_version(3, BAD_MIGRATION);
    it.run_section(failure, 1);
    it.assert_serves(SHOP, 2);
    it.run_section(rollback, 0);
    it.assert_serves(SHOP, 1);
    it.run_section(one_off, 0);
    it.wait_for_output("skep stack history --format '{{.Number}} {{.Account}} {{.Message}}' shop", "2 ops 4f2a1c");
}

#[test]
fn deploy_guide_creates_and_removes_preview_as_written() {
    let it = Guide::new(Lab::new(2).unwrap(), "busybox", MOCK_DATABASE);
    let [create, remove] = PREVIEWS;
    it.run_section(create, 0);
    it.assert_serves("pr-42.example.internal", 1);
    it.run_section(remove, 0);
    it.assert_serves("staging.example.internal", 1);
    for kind in ["service", "secret", "network", "volume", "route"] {
        let listed = it.manager().skep(&[kind, "ls"]).ok();
        assert!(listed.contains("staging") && !listed.contains("pr-42"), "{listed}");
    }
}

mod extended {
    use skep_tests::images::databases;

    use super::*;

    const DEPLOY: &str = "skep stack deploy --build --atomic -c stack.yaml shop";
    const POSTGRES: Scripts = &[(
        "serve",
        r#"export PGDATA=/var/lib/postgresql/data
chown someone $PGDATA
exec start-stop-daemon -S -c someone -p /nonexistent -x /bin/sh -- -ec '
    initdb -U postgres --auth-local trust --auth-host md5 --pwfile $POSTGRES_PASSWORD_FILE --no-sync --wal-segsize 1
    echo host all all all md5 >>$PGDATA/pg_hba.conf
    exec postgres -k /tmp -h 0.0.0.0 -c shared_buffers=16MB'"#,
    )];

    /// Release 1 on two nodes. The registry then stops.
    fn deploy_with_postgres() -> Guide {
        let lab = Lab::without_images(3).unwrap().patient();
        lab.push(&databases::postgres().unwrap()).unwrap();
        let mut it = Guide::new(lab, "postgres", POSTGRES);
        it.run_section("Deploy from a laptop", 0);
        it.assert_serves(SHOP, 1);
        it.lab.registry.stop();
        it
    }

    fn sql(it: &Guide, query: &str) -> String {
        it.manager().skep(&["service", "exec", "shop_db", "psql", "-h/tmp", "-Upostgres", "-Atc", query]).ok()
    }

    fn without_failed_requests(it: &Guide, work: impl FnOnce()) {
        let client: swarm::Client<'_> = Box::new(|node| it.request(node, SHOP).map(drop));
        let ((), failures) = swarm::under_load(it.members(), vec![client], work);
        assert!(failures.is_empty(), "{failures:#?}");
    }

    #[test]
    fn http_requests_all_succeed_during_failed_db_migration_deploy_and_stack_rollback() {
        let it = deploy_with_postgres();
        without_failed_requests(&it, || {
            for version in 2..=4 {
                it.set_version(version, &format!("alter table visits add column{version} int"));
                it.sh(DEPLOY).ok();
            }
            it.set_version(5, BAD_MIGRATION);
            for command in [DEPLOY, &DEPLOY.replace("--atomic", "--fail-on-rollback")] {
                it.sh(command).fails_saying(1, &["shop_migrate", r#"relation "coupons" does not exist"#]);
                it.assert_serves(SHOP, 4);
            }
            it.sh("skep service scale shop_web=3; skep system prune -af --all-nodes").ok();
            it.sh("skep stack rollback --to 1 shop").ok();
            it.assert_serves(SHOP, 1);
        });
        assert_eq!(sql(&it, "select distinct version from visits where column4 is null order by 1"), "1\n2\n3\n4");
        assert!(it.sh("skep service run shop_web ./report").ok().parse::<u32>().unwrap() > 10);
    }

    /// Cuts the connection of `command` while a task of `service` in this version is held.
    fn cut_during(it: &Guide, command: &str, service: &str, version: u8) {
        sql(it, &format!("insert into holds values ('{service}{version}')"));
        let mut client = program::start(&mut it.shell(&format!("TMPDIR=~/tmp {command}"))).unwrap();
        wait_until(LIMIT, "the held task", || {
            let log = it.manager().skep(&["service", "logs", &format!("shop_{service}")]).stdout;
            (log.contains(&format!("held {service}{version}")) || !client.is_running()).then_some(()).ok_or(log)
        });
        assert!(client.is_running(), "{}", client.finish(LIMIT).unwrap());
        it.remote.cut();
        client.finish(LIMIT).unwrap().fails(1);
        it.remote.wait_until_idle();
        sql(it, "delete from holds");
    }

    fn assert_nothing_is_left(it: &Guide) {
        assert_eq!(it.sh("ls -A ~/tmp; skep service ls --format {{.Name}}").ok(), "shop_db\nshop_migrate\nshop_web");
        wait_until(LIMIT, "only the database and two servers to remain", || {
            let containers = Vec::from_iter(it.members().iter().flat_map(swarm::containers));
            let work = it.members().iter().flat_map(|node| fs::read_dir(node.root.join("images/work")).unwrap());
            let files = Vec::from_iter(work);
            (containers.len() == 3 && files.is_empty()).then_some(()).ok_or(format!("{containers:?} {files:?}"))
        });
    }

    /// `stack_build` cuts the earlier phases: the build and the transfer.
    #[test]
    fn stack_deploy_and_rollback_finish_cleanly_after_the_client_disconnects() {
        let it = deploy_with_postgres();
        it.sh("mkdir ~/tmp").ok();
        without_failed_requests(&it, || {
            for (command, service, version, migration, result, served) in [
                (DEPLOY, "migrate", 2, SCHEMA, "2 succeeded", 2),
                (DEPLOY, "migrate", 3, BAD_MIGRATION, "3 rolled back", 2),
                (DEPLOY, "web", 4, SCHEMA, "4 succeeded", 4),
                ("skep stack rollback shop", "web", 2, SCHEMA, "5 succeeded", 2),
            ] {
                it.set_version(version, migration);
                cut_during(&it, command, service, version);
                it.wait_for_output("skep stack history --format '{{.Number}} {{.Result}}' shop", result);
                it.assert_serves(SHOP, served);
                assert_nothing_is_left(&it);
            }
        });
    }
}
