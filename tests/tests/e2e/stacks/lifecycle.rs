//! `skep compose` on existing containers: commands without files, the ways to start one, and what recreates one.

use std::fs;
use std::time::Duration;

use skep_tests::pty::Terminal;
use skep_tests::{Lab, wait_until};

use super::Project;

pub(super) const IDLE: &str = "image: busybox, command: sleep 999, stop_signal: KILL";

impl Project<'_> {
    #[track_caller]
    pub(super) fn line(&self, line: &str) -> String {
        self.run(&line.split(' ').collect::<Vec<_>>()).ok()
    }

    #[track_caller]
    pub(super) fn stderr(&self, line: &str, code: i32) -> String {
        let finished = self.run(&line.split(' ').collect::<Vec<_>>());
        assert_eq!(finished.code, code, "{finished}");
        finished.stderr
    }
}

#[test]
fn compose_up_rejects_an_inline_config_that_a_tmpfs_would_hide() {
    let lab = Lab::new(1).unwrap();
    let text = format!(
        "services:\n  app: {{{IDLE}, tmpfs: [/run], configs: [{{source: c, target: /run/c}}]}}\nconfigs: {{c: {{content: a}}}}"
    );
    let project = Project::written(&lab, "hidden-config", &text);
    assert!(project.stderr("compose up -d", 1).contains("hides this path"));
    assert_eq!(project.line("compose ps -aq"), "");
    project.line("compose down");
}

#[test]
fn prune_keeps_a_restarting_container_and_its_network() {
    let lab = Lab::new(1).unwrap();
    // `app` stops first, and stays stopped while `db` ignores SIGTERM.
    let text = format!(
        "services:\n  app: {{{IDLE}, depends_on: [db]}}\n  db: {{image: busybox, command: sleep 999, network_mode: none}}"
    );
    let project = Project::written(&lab, "pruned", &text);
    project.line("compose up -d");
    project.line("exec pruned-app-1 touch /kept");
    std::thread::scope(|scope| {
        let restarts = scope.spawn(|| {
            project.line("compose restart -t 1");
            for _ in 0..5 {
                project.line("restart pruned-app-1");
            }
        });
        while !restarts.is_finished() {
            assert!(!project.line("container prune -f").contains("Deleted"));
            assert_eq!(project.line("network prune -f"), "");
            assert!(project.stderr("network rm pruned_default", 1).contains("active endpoints (pruned-app-1)"));
            assert!(!project.run(&["compose", "rm", "-f"]).stderr.contains("Removed"));
        }
    });
    project.line("exec pruned-app-1 ls /kept");
    project.line("compose stop -t 0");
    assert!(project.line("container prune -f").contains("Deleted"));
    assert!(project.line("network prune -f").contains("pruned_default"));
}

#[test]
fn compose_rm_keeps_a_container_that_starts_during_the_prompt_and_removes_the_others() {
    let lab = Lab::new(1).unwrap();
    let text = format!("services:\n  a: {{{IDLE}}}\n  b: {{{IDLE}}}\n  c: {{{IDLE}}}");
    let project = Project::written(&lab, "prompted", &text);
    project.line("compose up -d");
    project.line("compose stop");
    let file = project.directory.join("compose.yaml");
    let command = project.node.command(&["compose", "-f", file.to_str().unwrap(), "rm"]);
    let mut terminal = Terminal::start(&command, 24, 200).unwrap();
    terminal.expect("[y/N]").unwrap();
    project.line("start prompted-b-1");
    terminal.send("y\n").unwrap();
    terminal.expect("has started or is being restarted").unwrap();
    assert_eq!(terminal.finish().unwrap(), 1);
    assert_eq!(project.line("ps -a --filter name=prompted- --format {{.Names}}"), "prompted-b-1");
    project.line("compose down");
}

#[test]
fn compose_down_removes_only_the_volumes_and_networks_of_enabled_services() {
    let lab = Lab::new(1).unwrap();
    let text = format!(
        "services:
  db: {{{IDLE}, volumes: ['old:/data']}}
  tool: {{{IDLE}, profiles: [tools], volumes: ['tool:/data', /anonymous], networks: [tool]}}
volumes: {{old: , new: , tool: }}
networks: {{tool: }}"
    );
    let project = Project::written(&lab, "scoped", &text);
    let list = |kind: &str| project.line(&format!("{kind} ls --filter name=scoped_ --format {{{{.Name}}}}"));
    project.line("compose --profile tools up -d");
    project.line("compose --profile tools rm -fsv");

    project.file(
        "test.yaml",
        &format!("services: {{test: {{{IDLE}, volumes: ['scratch:/data']}}}}\nvolumes: {{scratch: }}"),
    );
    project.line("compose -f test.yaml up -d");
    project.line("compose -f test.yaml down -v");
    assert_eq!([list("volume"), list("network")], ["scoped_old\nscoped_tool", "scoped_tool"]);

    project.file("compose.yaml", &text.replace("old:/data", "new:/data"));
    project.line("compose --profile tools up -d");
    project.line("compose down -v --remove-orphans");
    assert_eq!(project.line("ps --format {{.Names}}"), "scoped-tool-1");
    assert_eq!([list("volume"), list("network")], ["scoped_old\nscoped_tool", "scoped_tool"]);

    project.file(".env", "COMPOSE_PROFILES=tools");
    project.line("compose down -v");
    assert_eq!([list("volume"), list("network")], ["scoped_old", ""]);
    assert_eq!(project.line("volume ls -q"), "scoped_old");
}

#[test]
fn compose_stops_and_removes_only_the_selected_services() {
    let lab = Lab::new(1).unwrap();
    let text = format!(
        "services:
  db: {{{IDLE}, volumes: ['db:/data']}}
  app: {{{IDLE}, volumes: ['app:/data'], depends_on: [db]}}
  tool: {{{IDLE}, profiles: [tools]}}
volumes: {{db: , app: }}"
    );
    let project = Project::written(&lab, "part", &text);
    project.line("compose --profile tools up -d");
    project.line("compose stop");
    assert_eq!(project.states(), "part-app-1:exited part-db-1:exited part-tool-1:running");
    project.line("compose down db");
    assert_eq!(project.states(), "part-app-1:exited part-tool-1:running");
    project.line("compose down -v app");
    assert_eq!([project.states(), project.line("volume ls -q")], ["part-tool-1:running", "part_db"]);
    assert!(project.stderr("compose down typo", 1).contains("no such service"));
    let elsewhere = Project { directory: lab.directory().to_owned(), ..project };
    for _ in 0..2 {
        elsewhere.line("compose -p part down -v tool");
        assert_eq!([elsewhere.states(), elsewhere.line("volume ls -q")], ["", "part_db"]);
    }
}

#[test]
fn compose_down_removes_anonymous_volumes_and_keeps_those_that_have_become_external() {
    let lab = Lab::new(1).unwrap();
    let text = format!("services: {{db: {{{IDLE}, volumes: ['data:/data', /anonymous]}}}}\nvolumes: {{data: }}");
    let project = Project::written(&lab, "owned", &text);
    project.line("compose up -d");
    project.line("compose exec db touch /anonymous/row");
    project.line("compose up -d -V");
    project.stderr("compose exec db ls /anonymous/row", 1);
    project.line("compose up -d --force-recreate");
    let volumes = project.line("volume ls -q");
    assert_eq!(volumes.lines().count(), 3);

    project.file("compose.yaml", &text.replace("{data: }", "{data: {external: true, name: owned_data}}"));
    let elsewhere = Project { directory: lab.directory().to_owned(), ..project };
    elsewhere.line("compose -p owned down -v");
    assert_eq!([elsewhere.states(), elsewhere.line("volume ls -q")], ["", "owned_data"]);
}

#[test]
fn compose_down_by_name_removes_what_the_containers_were_created_from() {
    let lab = Lab::new(1).unwrap();
    let project = Project::written(&lab, "named", "services: {app: {image: 'app:${TAG:-prod}', command: 'true'}}");
    project.file("ci.yaml", "services: {app: {volumes: ['ci:/data']}}\nvolumes: {ci: }");
    project.file("preview.env", "TAG=preview");
    for line in ["pull busybox", "tag busybox app:prod", "tag busybox app:preview"] {
        project.line(line);
    }
    project.line("compose -p pr --env-file preview.env create");
    for name in ["pr", "unknown"] {
        project.line(&format!("compose -p {name} down --rmi all"));
        assert_eq!(project.line("images --format {{.Tag}} app"), "prod");
    }
    project.line("compose -p ci -f compose.yaml -f ci.yaml create");
    project.line("compose -p ci down -v");
    assert_eq!(project.line("volume ls -q"), "");
    project.file("compose.yaml", "services: {app: {image: busybox}, tool: {image: busybox, profiles: [tools]}}");
    project.line("compose -p ci --profile tools create");
    project.line("compose -p ci down");
    assert_eq!(project.states(), "");
}

#[test]
fn compose_down_removes_the_containers_of_run_only_as_orphans() {
    let lab = Lab::new(1).unwrap();
    let text = format!("services: {{app: {{{IDLE}, volumes: ['data:/data', /anonymous]}}}}\nvolumes: {{data: }}");
    let project = Project::written(&lab, "jobs", &text);
    let left = || (project.line("ps --format {{.Names}}"), project.line("volume ls -q").lines().count());
    project.line("compose up -d");
    project.line("compose run -d --name job app");
    project.line("compose down -v");
    assert_eq!(left(), ("job".to_owned(), 2));
    project.line("compose down -v --remove-orphans");
    assert_eq!(left(), (String::new(), 0));
}

#[test]
fn aborting_compose_up_fails_if_a_service_ends_before_the_tests_can_start() {
    let lab = Lab::new(1).unwrap();
    let project = Project::written(&lab, "early", "");
    let write = |setup: &str, extra: &str| {
        let text = format!(
            "services:
  a: {{image: busybox, command: '{setup}'}}
  db: {{{IDLE}, healthcheck: {{test: [CMD, sleep, '2'], interval: 1s}}}}
  test: {{image: busybox, command: 'true', depends_on: {{db: {{condition: service_healthy}}}}{extra}}}"
        );
        project.file("compose.yaml", &text);
    };
    for (setup, flag) in [("true", "--abort-on-container-exit"), ("false", "--exit-code-from test")] {
        write(setup, "");
        assert!(project.stderr(&format!("compose up {flag}"), 1).contains("early-a-1 exited with code"));
        assert_eq!(project.line("ps -q"), "");
    }
    project.line("compose down");
    write("sh -c \"exit 4\"", ", scale: 0");
    project.stderr("compose up --exit-code-from test", 4);
}

#[test]
fn compose_up_is_aborted_only_by_a_service_that_it_watches() {
    let lab = Lab::new(1).unwrap();
    let test = "image: busybox, init: true, command: sh -c 'sleep 2; exit 3', depends_on: [seed]";
    let project = Project::written(&lab, "watched", "");
    let write = |seed: &str| {
        project.file("compose.yaml", &format!("services: {{seed: {{image: busybox, {seed}}}, test: {{{test}}}}}"));
    };
    write("command: 'true'");
    project.stderr("compose up --abort-on-container-exit test", 3);
    project.stderr("compose up --exit-code-from test test", 3);
    write("command: 'true', attach: false");
    project.stderr("compose up --abort-on-container-exit", 3);

    // The service that waits for the migration does not run.
    let app = format!("{IDLE}, depends_on: {{migration: {{condition: service_completed_successfully}}}}");
    project.file(
        "compose.yaml",
        &format!("services: {{migration: {{image: busybox, command: 'false'}}, app: {{{app}}}}}"),
    );
    project.stderr("compose up --abort-on-container-exit migration", 1);
}

#[test]
fn compose_up_exits_with_the_code_of_the_container_that_aborts_it() {
    let lab = Lab::new(1).unwrap();
    let project = Project::written(&lab, "aborted", "");
    for code in [5, 0] {
        let test = format!("image: busybox, command: sh -c 'exit {code}', depends_on: [db]");
        project.file("compose.yaml", &format!("services: {{db: {{{IDLE}}}, test: {{{test}}}}}"));
        project.stderr("compose up --abort-on-container-exit", code);
    }
    project.stderr("compose up --exit-code-from db", 137);
    project.line("compose down");
}

#[test]
fn container_that_waits_for_its_restart_is_neither_healthy_nor_running() {
    let lab = Lab::new(1).unwrap();
    let crashes = "image: busybox, command: 'false', restart: always";
    let text = format!(
        "services:
  db: {{{crashes}, healthcheck: {{test: [CMD, 'true'], interval: 1h}}}}
  plain: {{{crashes}}}
  app: {{{IDLE}, depends_on: {{db: {{condition: service_healthy}}}}}}"
    );
    let project = Project::written(&lab, "crashed", &text);
    project.line("compose create db plain");
    project.line("start crashed-db-1 crashed-plain-1");
    // A command may fall into one of the short runs.
    for (line, expected) in [
        ("inspect -f {{.State.Status}},{{.State.Health.Status}} crashed-db-1", "restarting,unhealthy"),
        ("ps --filter health=unhealthy --format {{.Names}},{{.HealthStatus}}", "crashed-db-1,unhealthy"),
        ("info --format running={{.ContainersRunning}},stopped={{.ContainersStopped}}", "running=0,stopped=2"),
        ("compose up --wait plain", "crashed-plain-1 exited (1)"),
    ] {
        wait_until(Duration::from_secs(30), line, || {
            let output = project.run(&Vec::from_iter(line.split(' '))).to_string();
            output.contains(expected).then_some(()).ok_or(output)
        });
    }
    for line in ["compose up -d app", "compose up --wait db"] {
        assert!(project.stderr(line, 1).contains("crashed-db-1 is unhealthy"));
    }
    project.line("compose down");
}

#[test]
fn compose_manages_project_without_its_files() {
    let lab = Lab::new(1).unwrap();
    let text = format!(
        "services:\n  app: {{{IDLE}, env_file: a.env, depends_on: [db]}}\n  db: {{{IDLE}, volumes: ['data:/data']}}\nvolumes: {{data: }}"
    );
    let project = Project::written(&lab, "fileless", &text);
    project.file("a.env", "A=1");
    project.line("compose up -d");
    fs::remove_file(project.directory.join("a.env")).unwrap();
    let commands =
        ["ps", "logs app", "top", "images", "exec app true", "cp app:/etc/hosts .", "restart", "stop", "start"];
    for command in commands.iter().chain(&["build", "config --services", "config --hash db", "up -d db"]) {
        project.line(&format!("compose {command}"));
    }
    assert!(project.stderr("compose up -d", 1).contains("a.env"));

    let other = Project::written(&lab, "fileless-other", "services: {unrelated: {image: busybox}}");
    other.line("compose -p fileless kill app");
    other.file("compose.yaml", "services: {app: {image: '${MISSING:?}'}}");
    assert!(other.stderr("compose -p fileless restart", 0).contains("using the labels"));
    assert!(other.stderr("compose -p fileless down -v", 1).contains("which volumes are external"));
    fs::remove_file(other.directory.join("compose.yaml")).unwrap();
    for command in commands {
        other.line(&format!("compose -p fileless {command}"));
    }
    other.stderr("compose -p fileless -f typo.yaml down -v", 1);
    assert_eq!(other.line("compose -p fileless ps --services"), "app\ndb");

    other.line("create --name fileless-guest -l com.docker.compose.project=fileless -l com.docker.compose.service=app busybox true");
    let progress = other.stderr("compose -p fileless down -v", 0);
    let steps = ["app-1  Stopped", "db-1  Stopped", "fileless_default  Removed", "fileless_data  Removed"];
    assert!(steps.map(|step| progress.find(step).unwrap()).is_sorted(), "{progress}");
    other.line("rm fileless-guest");
    assert!(other.stderr("compose -p fileless down", 0).contains("has no containers"));
}

#[test]
fn compose_honours_conditions_hooks_and_secrets_on_every_start() {
    let lab = Lab::new(1).unwrap();
    let text = format!(
        "services:
  job: {{image: busybox, command: test ! -e /here/fail, volumes: ['.:/here']}}
  optional: {{image: busybox, command: 'false'}}
  app: {{{IDLE}, secrets: [key], post_start: [{{command: touch /hooked}}], depends_on: {{
    job: {{condition: service_completed_successfully, restart: true}}}}}}
  tolerant: {{{IDLE}, depends_on: {{optional: {{condition: service_completed_successfully, required: false}}}}}}
  broken: {{{IDLE}, post_start: [{{command: 'false'}}]}}
secrets: {{key: {{environment: KEY}}}}"
    );
    let project = Project::written(&lab, "starts", &text);
    project.file(".env", "KEY=old");
    project.line("compose up --wait app");
    assert!(project.stderr("compose up -d tolerant", 0).contains("tolerant starts without optional"));
    let entrypoint = "sh -c 'for i in $(seq 300); do test -e /hooked && exit; sleep 0.1; done; false'";
    project.compose(&["run", "--rm", "--entrypoint", entrypoint, "app"]).ok();
    project.line("compose run --rm app true");
    assert!(project.stderr("compose run -d broken", 1).contains("post_start hook"));

    project.file("fail", "");
    assert!(project.stderr("compose restart job", 1).contains("didn't complete"));
    assert_ne!(project.line("compose ps -q app"), "");
    project.line("compose stop app");
    for command in ["start app", "up -d --no-deps job app"] {
        assert!(project.stderr(&format!("compose {command}"), 1).contains("didn't complete"), "{command}");
        assert_eq!(project.line("compose ps -q app"), "");
    }
    fs::remove_file(project.directory.join("fail")).unwrap();
    project.file(".env", "KEY=new");
    project.line("compose start app");
    assert_eq!(project.line("compose exec app cat /run/secrets/key"), "new");
    project.line("compose down");
}

#[test]
fn compose_up_recreates_only_changed_containers() {
    let lab = Lab::new(1).unwrap();
    let text = format!(
        "services:\n  db: {{{IDLE}}}\n  app: {{{IDLE}, depends_on: [db], configs: [{{source: c, mode: 0400}}]}}\nconfigs: {{c: {{content: a}}}}"
    );
    let project = Project::written(&lab, "differs", &text);
    let recreated = |flags: &str| {
        let progress = project.stderr(&format!("compose up {flags}"), 0);
        ["app", "db"].map(|service| progress.contains(&format!("{service}-1  Recreated")))
    };
    project.line("compose create");
    assert_eq!(recreated("-d"), [false, false]);
    assert_eq!(recreated("-d --force-recreate app"), [true, false]);
    project.line("network disconnect differs_default differs-db-1");
    assert_eq!(recreated("-d"), [false, true]);
    project.file("compose.yaml", &text.replace("0400", "0440"));
    let hashes = project.line("compose config --hash *");
    assert_eq!(recreated("-d"), [true, false]);
    let format = r#"{{index .Config.Labels "com.docker.compose.service"}} {{index .Config.Labels "com.docker.compose.config-hash"}}"#;
    assert_eq!(project.run(&["inspect", "-f", format, "differs-app-1", "differs-db-1"]).ok(), hashes);
    project.line("compose down");
}

#[test]
fn compose_up_recreates_or_restores_changed_network() {
    let lab = Lab::new(1).unwrap();
    let text = |subnet: &str| {
        format!(
            "services:\n  app: {{{IDLE}}}\n  side: {{{IDLE}, network_mode: 'service:app'}}\n\
             networks: {{default: {{ipam: {{config: [{{subnet: {subnet}}}]}}}}}}"
        )
    };
    let project = Project::written(&lab, "subnets", &text("10.171.0.0/24"));
    let has_address = |prefix: &str| project.line("compose exec side ip address").contains(prefix);
    project.line("compose up -d");
    let ids = project.line("compose ps -q");
    project.line("run -d --name subnets-guest --network subnets_default busybox sleep 999");
    project.file("compose.yaml", &text("10.172.0.0/24"));
    let progress = project.stderr("compose up -d", 1);
    assert!(progress.contains("subnets-guest uses it") && !progress.contains("Stopped"), "{progress}");
    project.line("rm -f subnets-guest");
    assert!(project.stderr("compose up -d --no-recreate", 0).contains("is kept"));
    assert!(project.stderr("compose up -d app", 1).contains("subnets-side-1 uses it"));
    project.line("compose up -d");
    assert!(has_address("10.172.0."));
    assert_eq!(project.stderr("compose up -d", 0), "");

    project.file("compose.yaml", &text("10.173.0.0/24, gateway: 10.9.9.9"));
    project.stderr("compose up -d", 1);
    assert!(has_address("10.172.0."));
    assert_eq!(project.line("compose ps -q"), ids);
    project.line("compose down");
}
