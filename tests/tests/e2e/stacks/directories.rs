//! A project's name and paths come from its directory, and its data stays with it.

use std::os::unix::fs::symlink;
use std::path::Path;

use super::*;

const DATABASE: &str = "services:\n  db: {image: busybox, network_mode: none, command: sleep 999, stop_signal: SIGKILL, \
    volumes: ['data:/data']}\nvolumes: {data: }\n";

/// Runs `skep compose` as a shell does after `cd DIRECTORY`.
fn compose_in(lab: &Lab, directory: &str, line: &str) -> Finished {
    let directory = lab.directory().join(directory);
    finish(lab.node(1).command(&["compose"]).args(line.split(' ')).current_dir(&directory).env("PWD", &directory))
}

fn write_project(lab: &Lab, directory: &str, text: &str) {
    let directory = lab.directory().join(directory);
    fs::create_dir_all(&directory).unwrap();
    fs::write(directory.join("compose.yaml"), text).unwrap();
}

fn link_current(lab: &Lab, target: &str) {
    let link = lab.directory().join("current");
    fs::remove_file(&link).ok();
    symlink(target, link).unwrap();
}

fn start_with_row(lab: &Lab, directory: &str) {
    compose_in(lab, directory, "up -d").ok();
    compose_in(lab, directory, "exec -T db touch /data/row").ok();
}

#[track_caller]
fn assert_starts_with_row(lab: &Lab, directory: &str) {
    compose_in(lab, directory, "up -d").ok();
    assert_eq!(compose_in(lab, directory, "exec -T db ls /data").ok(), "row");
}

#[test]
fn project_below_a_symlink_keeps_its_data_from_release_to_release() {
    let lab = Lab::new(1).unwrap();
    write_project(&lab, "releases/101", DATABASE);
    write_project(&lab, "releases/102", DATABASE);
    link_current(&lab, "releases/101");
    start_with_row(&lab, "current");
    link_current(&lab, "releases/102");
    assert_starts_with_row(&lab, "current");
    assert_starts_with_row(&lab, "releases/102");
    write_project(&lab, "releases/103", DATABASE);
    link_current(&lab, "releases/103");
    assert_starts_with_row(&lab, "current");
    assert_eq!(lab.node(1).skep(&["volume", "ls", "-q"]).ok(), "current_data");
}

#[test]
fn project_that_is_named_after_the_target_of_a_symlink_keeps_its_data() {
    let lab = Lab::new(1).unwrap();
    write_project(&lab, "releases/101", DATABASE);
    start_with_row(&lab, "releases/101");
    link_current(&lab, "releases/101");
    assert_starts_with_row(&lab, "current");
    assert_eq!(lab.node(1).skep(&["volume", "ls", "-q"]).ok(), "101_data");
}

#[test]
fn relative_path_follows_the_symlink_and_does_not_hide_data_beside_its_target() {
    let lab = Lab::new(1).unwrap();
    write_project(&lab, "releases/101", &DATABASE.replace("'data:", "'../files:"));
    link_current(&lab, "releases/101");
    fs::create_dir(lab.directory().join("releases/files")).unwrap();
    compose_in(&lab, "current", "up -d").fails_saying(1, &["/files does not exist, but", "releases/files does"]);
    fs::remove_dir(lab.directory().join("releases/files")).unwrap();
    start_with_row(&lab, "current");
    assert!(lab.directory().join("files/row").exists());
}

#[test]
fn project_belongs_to_the_directory_that_it_is_named_after() {
    let lab = Lab::new(1).unwrap();
    write_project(&lab, "prod/app", DATABASE);
    write_project(&lab, "staging/app", DATABASE);
    start_with_row(&lab, "prod/app");
    for own_line in ["ps", "down"] {
        compose_in(&lab, "prod/app", own_line).ok();
        for line in ["up -d", "down -v"] {
            compose_in(&lab, "staging/app", line).fails_saying(1, &["belongs to the directory", "prod/app"]);
        }
    }
    fs::rename(lab.directory().join("prod"), lab.directory().join("production")).unwrap();
    compose_in(&lab, "staging/app", "down -v").fails_saying(1, &["belongs to the directory", "moved or deleted"]);
    assert_starts_with_row(&lab, "production/app");
    compose_in(&lab, "staging/app", "--project-name app down -v").ok();
    compose_in(&lab, "staging/app", "up -d").ok();
}

#[test]
fn second_checkout_builds_only_images_that_are_not_named_after_the_project() {
    let lab = Lab::new(1).unwrap();
    write_project(&lab, "prod/app", DATABASE);
    start_with_row(&lab, "prod/app");
    let build = "build: {dockerfile_inline: FROM busybox}";
    write_project(&lab, "ci/app", &format!("services:\n  db: {{{build}}}\n"));
    compose_in(&lab, "ci/app", "build").fails_saying(1, &["belongs to the directory"]);
    write_project(&lab, "ci/app", &format!("services:\n  db: {{image: 'db:ci', {build}}}\n"));
    compose_in(&lab, "ci/app", "build").ok();
}

#[test]
fn renamed_directory_does_not_start_empty_unasked() {
    let lab = Lab::new(1).unwrap();
    write_project(&lab, "shop", DATABASE);
    start_with_row(&lab, "shop");
    fs::rename(lab.directory().join("shop"), lab.directory().join("store")).unwrap();
    fs::create_dir(lab.directory().join("shop")).unwrap();
    write_project(&lab, "store", &DATABASE.replace("data:", "other:"));
    for line in ["up -d", "down"] {
        compose_in(&lab, "store", line).fails_saying(1, &["add `name: shop`"]);
    }
    write_project(&lab, "store", &format!("name: shop\n{DATABASE}"));
    assert_starts_with_row(&lab, "store");
}

#[test]
fn anonymous_volume_keeps_its_project_in_its_directory_after_down() {
    let lab = Lab::new(1).unwrap();
    for directory in ["prod/app", "staging/app"] {
        write_project(&lab, directory, &DATABASE.replace("'data:/data'", "/data"));
    }
    start_with_row(&lab, "prod/app");
    compose_in(&lab, "prod/app", "down").ok();
    compose_in(&lab, "staging/app", "down -v").fails_saying(1, &["belongs to the directory"]);
    assert_starts_with_row(&lab, "prod/app");
}

#[test]
fn project_of_a_deleted_directory_does_not_block_the_next_checkout() {
    let lab = Lab::new(1).unwrap();
    for directory in ["job-1", "job-2"] {
        write_project(&lab, directory, DATABASE);
        assert_eq!(compose_in(&lab, directory, "run --rm -T db mkdir /data/row").ok(), "");
        fs::remove_dir_all(lab.directory().join(directory)).unwrap();
    }
}

#[test]
fn missing_source_of_a_long_form_bind_is_created_unless_the_file_forbids_it() {
    let lab = Lab::new(1).unwrap();
    let with_mount =
        |rest: &str| DATABASE.replace("'data:/data'", &format!("{{type: bind, source: ./files, target: /data{rest}}}"));
    write_project(&lab, "app", &with_mount(", bind: {create_host_path: false}"));
    assert_ne!(compose_in(&lab, "app", "up -d").code, 0);
    assert!(!Path::exists(&lab.directory().join("app/files")));
    write_project(&lab, "app", &with_mount(""));
    start_with_row(&lab, "app");
    assert!(lab.directory().join("app/files/row").exists());
}
