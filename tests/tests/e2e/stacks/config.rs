//! `stack config | stack deploy -c -`.

use std::fs::File;

use skep_tests::api::finish;
use skep_tests::{Finished, Lab, swarm};

use super::Project;

const FILE: &str = "services:
  db:
    image: busybox
    command: sleep 1000
    stop_signal: SIGKILL
    volumes: ['data:/data']
    secrets: [password]
volumes:
  data: {}
secrets:
  password: {file: password}
";

fn start(lab: &Lab) -> Project<'_> {
    swarm::form(lab, 1);
    let project = Project::written(lab, "app", FILE);
    project.file("password", "swordfish");
    project
}

/// Deploys the output of a command from standard input, in another directory.
fn deploy_output(project: &Project<'_>, command: &str, stack: &str) -> Finished {
    project.file("output", &project.run(&Vec::from_iter(command.split(' '))).ok());
    let output = File::open(project.directory.join("output")).unwrap();
    finish(project.node.command(&["stack", "deploy", "-d", "-c", "-", stack]).stdin(output).current_dir("/"))
}

fn volume(project: &Project<'_>, service: &str) -> String {
    let format = "{{range .Spec.TaskTemplate.ContainerSpec.Mounts}}{{.Source}}{{end}}";
    project.run(&["service", "inspect", "--format", format, service]).ok()
}

#[test]
fn stack_deploy_of_stack_config_output_names_volumes_after_the_target_stack() {
    let lab = Lab::new(1).unwrap();
    let project = start(&lab);
    project.run(&["stack", "deploy", "-d", "-c", "compose.yaml", "prod"]).ok();
    for command in ["stack config -c compose.yaml", "stack config -c compose.yaml --skip-interpolation"] {
        assert_eq!(deploy_output(&project, command, "prod").ok(), "");
        deploy_output(&project, command, "staging").ok();
        assert_eq!([volume(&project, "prod_db"), volume(&project, "staging_db")], ["prod_data", "staging_data"]);
    }
    swarm::wait_running(project.node, "prod_db", 1);
    project.run(&["exec", &swarm::container_of(project.node, "prod_db"), "touch", "/data/row"]).ok();
    let refusal = ["/data has its files in prod_data", "`name: prod_data`"];
    deploy_output(&project, "compose config", "prod").fails_saying(1, &refusal);
}

#[test]
fn stack_deploy_refuses_to_leave_volumes_named_after_project_directory() {
    let lab = Lab::new(1).unwrap();
    let project = start(&lab);
    // `compose config` prints the same names as `stack config` of 0.2.0.
    deploy_output(&project, "compose config", "prod").ok();
    let exec = |program| {
        swarm::wait_running(project.node, "prod_db", 1);
        project.run(&["exec", &swarm::container_of(project.node, "prod_db"), program, "/data/row"]).ok()
    };
    exec("touch");
    let refusal = ["/data has its files in app_data, and would get prod_data instead", "`name: app_data`"];
    let plan = || project.run(&["stack", "deploy", "--plan", "-c", "compose.yaml", "prod"]);
    assert!(plan().stdout.contains(refusal[0]) && plan().code == 1, "{}", plan());
    deploy_output(&project, "stack config -c compose.yaml", "prod").fails_saying(1, &refusal);

    project.file("compose.yaml", &FILE.replace("data: {}", "data: {name: app_data}"));
    project.run(&["stack", "deploy", "--detach=false", "-c", "compose.yaml", "prod"]).ok();
    assert_eq!(exec("ls"), "/data/row");
    let empty = project.directory.join("empty");
    std::fs::create_dir(&empty).unwrap();
    project.file("empty/.gitkeep", "");
    project.file("compose.yaml", &FILE.replace("'data:/data'", &format!("'{}:/data'", empty.display())));
    project
        .run(&["stack", "deploy", "-d", "-c", "compose.yaml", "prod"])
        .fails_saying(1, &["/data has its files in app_data"]);
}
