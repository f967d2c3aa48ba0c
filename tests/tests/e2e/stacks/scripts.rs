//! What scripts that were written for Docker Compose rely on.

use super::*;

const SLEEPS: &str = "image: busybox, network_mode: none, command: sleep 999, stop_signal: SIGKILL";

#[test]
fn detached_up_fails_for_a_container_that_dies_at_once_but_not_for_one_that_finishes() {
    let lab = Lab::new(1).unwrap();
    let text =
        "services:\n  job: {image: busybox, command: 'true'}\n  app: {image: busybox, command: sh -c 'exit 3'}\n";
    let project = Project::written(&lab, "app", text);
    project.compose(&["up", "-d", "job"]).ok();
    for command in [&["up", "-d"][..], &["start"], &["restart"]] {
        project.compose(command).fails_saying(1, &["app-app-1", "exited (3)"]);
    }
    project.compose(&["restart", "job"]).ok();
    project.compose(&["logs", "--index", "2", "app"]).fails_saying(1, &["no container has the index 2"]);
}

#[test]
fn detached_up_fails_for_a_restart_loop_but_waits_for_a_slow_database() {
    let lab = Lab::new(1).unwrap();
    let text = "services:
  loop: {image: busybox, command: 'true', restart: always}
  db: {image: busybox, command: sh -c 'sleep 11; touch /data/ready', volumes: ['data:/data']}
  app: {image: busybox, command: sh -c 'test -e /data/ready && sleep 999', volumes: ['data:/data'], restart: always}
volumes: {data: }";
    let project = Project::written(&lab, "app", text);
    project.compose(&["up", "-d", "loop"]).fails_saying(1, &["app-loop-1 exited (0) and keeps restarting"]);
    project.compose(&["up", "-d", "db", "app"]).ok();
}

#[test]
fn flags_select_containers_and_parts_of_the_file() {
    let lab = Lab::new(1).unwrap();
    let text = format!(
        "services:\n  db: {{{SLEEPS}, volumes: ['data:/data'], environment: {{LOGIN: True, QUOTED: 'True'}}}}\n  \
         job: {{image: busybox, command: sh -c 'echo noise; sleep 2; exit 4', depends_on: [db], profiles: [jobs]}}\nvolumes: {{data: }}\n"
    );
    let project = Project::written(&lab, "app", &text);
    let compose = |line: &str| project.compose(&Vec::from_iter(line.split(' ')));
    compose("pull --include-deps job").ok();
    compose("up -d -t 30").ok();
    assert_eq!(project.compose(&["exec", "-T", "db", "sh", "-c", "echo $LOGIN $QUOTED"]).ok(), "true True");
    compose("create job").ok();
    compose("start job").ok();
    assert_eq!(compose("wait job").code, 4);
    assert_eq!(compose("ps --services --status running").ok(), "db");
    assert_eq!(compose("--profile jobs ps --services --filter status=exited").ok(), "job");
    assert_eq!(compose("config --volumes").ok(), "data");
    assert_eq!(compose("config --profiles").ok(), "jobs");
    assert_eq!(compose("run --rm --remove-orphans -T db echo once").ok(), "once");
    let attached = compose("up --no-attach job --exit-code-from job job");
    assert!(attached.code == 4 && !attached.stdout.contains("noise"), "{attached}");
    compose("up --dry-run").fails_saying(125, &["--dry-run", "Docker Compose"]);
}

#[test]
fn build_reads_another_services_image_and_a_secret_from_the_env_file() {
    let lab = Lab::new(1).unwrap();
    let text = "services:\n  app:\n    build: {context: ., secrets: [token], additional_contexts: {common: 'service:common'}}\n  \
        common:\n    build: {context: ., dockerfile_inline: \"FROM busybox\\nRUN echo shared >/shared\"}\n\
        secrets: {token: {environment: TOKEN}}\n";
    let project = Project::written(&lab, "app", text);
    project.file(".env", "TOKEN=hunter2\n");
    project.file("Dockerfile", "FROM common\nRUN --mount=type=secret,id=token wc -c </run/secrets/token >/length\n");
    project.compose(&["build", "--parallel", "app"]).ok();
    assert_eq!(project.compose(&["run", "--rm", "-T", "app", "cat", "/shared", "/length"]).ok(), "shared\n7");
}

#[test]
fn followed_logs_go_on_after_a_restart_and_a_replacement() {
    let lab = Lab::new(1).unwrap();
    let speaks = SLEEPS.replace("sleep 999", "sh -c 'echo started; sleep 999'");
    let project = Project::written(&lab, "app", &format!("services:\n  web: {{{speaks}}}\n  db: {{{SLEEPS}}}\n"));
    project.compose(&["up", "-d"]).ok();
    let output = lab.directory().join("output");
    let mut logs = project.node.command(&["compose", "logs", "-f"]);
    let mut logs = logs.current_dir(&project.directory).stdout(fs::File::create(&output).unwrap()).spawn().unwrap();
    for (count, line) in [(1, "restart web"), (2, "up -d --force-recreate web"), (3, "down")] {
        wait_until(Duration::from_secs(30), "one line for each start", || {
            let text = fs::read_to_string(&output).unwrap();
            (text.matches("started").count() == count).then_some(()).ok_or(text)
        });
        project.compose(&Vec::from_iter(line.split(' '))).ok();
    }
    let status =
        wait_until(Duration::from_secs(30), "logs to end", || logs.try_wait().unwrap().ok_or_else(String::new));
    assert!(status.success(), "{status}");
}
