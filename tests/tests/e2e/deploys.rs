//! The order of a deploy, what its plan shows, and its exit code.

use std::fs;

use skep_tests::{Finished, Lab, swarm};

/// Runs `skep stack WORDS -c FILE s`.
fn stack(lab: &Lab, args: &[&str], text: &str) -> Finished {
    let file = lab.directory().join("stack.yaml");
    fs::write(&file, text).unwrap();
    lab.node(1).skep(&[&["stack"], args, &["-c", &file.display().to_string(), "s"]].concat())
}

fn one_node() -> Lab {
    let lab = Lab::new(1).unwrap();
    swarm::init(lab.node(1));
    lab
}

#[test]
fn stack_config_change_reruns_job_before_dependent_service() {
    let lab = one_node();
    let file = |sql: u8, settings: u8, pause: u8| {
        format!(
            "services:
  migrate: {{image: busybox, configs: [sql], volumes: ['log:/log'], command: [sh, -c, 'sleep {pause}; cat /sql >>/log/all']}}
  app:
    image: busybox
    init: true
    configs: [settings]
    volumes: ['log:/log']
    command: [sh, -c, 'cat /settings >>/log/all; exec sleep 1000']
    depends_on: {{migrate: {{condition: service_completed_successfully}}}}
    deploy: {{update_config: {{monitor: 500ms}}}}
volumes: {{log: {{}}}}
configs: {{sql: {{content: 'sql{sql} '}}, settings: {{content: 'app{settings} '}}}}"
        )
    };
    let deploy = |text: String| stack(&lab, &["deploy", "--detach=false"], &text).ok();
    deploy(file(1, 1, 0));
    let plan = stack(&lab, &["plan"], &file(2, 1, 0));
    assert!(plan.stderr.contains("s_migrate is a job: it runs again"), "{}", plan.stderr);
    deploy(file(2, 1, 0));
    deploy(file(2, 2, 2));
    deploy(file(3, 3, 2));
    let log = lab.node(1).skep(&["run", "--rm", "-v", "s_log:/log", "busybox", "cat", "/log/all"]).ok();
    assert_eq!(log.trim(), "sql1 app1 sql2 sql2 app2 sql3 app3");
    assert!(stack(&lab, &["plan"], &file(3, 3, 2)).ok().starts_with("Nothing changes"));
}

#[test]
fn stack_deploy_moves_port_between_services_and_stack_plan_exits_1_on_port_conflict() {
    let lab = one_node();
    let file = |a: &str, b: &str| {
        format!(
            "services: {{a: {{image: nginx, scale: 0, ports: [{a}]}}, b: {{image: nginx, scale: 0, ports: [{b}]}}}}"
        )
    };
    stack(&lab, &["deploy", "-d"], &file("", "'8080:80'")).ok();
    assert_eq!(
        stack(&lab, &["deploy", "-d"], &file("'8080-8081:80'", "")).ok(),
        "Updating service s_b\nUpdating service s_a"
    );
    let refused = stack(&lab, &["plan"], &file("'8080:80'", "'8080:80'"));
    assert!(refused.code == 1 && refused.stdout.contains("will refuse 1 of the steps"), "{}", refused.stdout);

    let powerful =
        stack(&lab, &["plan"], "services: {c: {image: nginx, privileged: true, pid: host, volumes: ['/etc:/e']}}");
    assert!(powerful.stderr.contains("docker stack would ignore: privileged: true, pid: host"), "{}", powerful.stderr);
    assert!(powerful.ok().contains("grants host path: /etc (writable)"));
}

#[test]
fn fail_on_rollback_flag_makes_a_rolled_back_deploy_fail_with_its_cause() {
    let lab = one_node();
    let file = |command: &str| {
        let update = "{failure_action: rollback, monitor: 2s}";
        format!(
            "services: {{a: {{image: busybox, init: true, command: {command}, deploy: {{update_config: {update}, rollback_config: {{monitor: 1s}}}}}}}}"
        )
    };
    let deploy = ["deploy", "--fail-on-rollback"];
    stack(&lab, &deploy, &file("sleep 1000")).ok();
    stack(&lab, &deploy, &file("sh -c 'exit 7'"))
        .fails_saying(1, &["service s_a: rollback completed", "non-zero exit (7)"]);
    // An earlier rollback is not this deploy's.
    stack(&lab, &deploy, &file("sleep 1000")).ok();
    let update = ["service", "update", "--args", "sh -c 'exit 8'", "s_a"];
    lab.node(1).skep(&[&update[..], &["--fail-on-rollback"]].concat()).fails_saying(1, &["non-zero exit (8)"]);
}
