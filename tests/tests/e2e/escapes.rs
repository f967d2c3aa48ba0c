//! What containers, images, registries and clients have done to runc, containerd, moby, buildah and podman, and which test shows
//! that they cannot do it here.
//!
//! | what was possible | shown by |
//! |---|---|
//! | CVE-2016-3697: a number as user is taken for a name of the image's | `numbers_are_ids_whatever_the_image_calls_root` |
//! | CVE-2016-9962: a container looks into the process that joins it | `who_joins_a_container_cannot_be_looked_into` |
//! | CVE-2017-14992: a small layer takes all memory when it is unpacked | `excess_is_refused`, `a_reader_that_gives_up_stops_the_decompression` |
//! | CVE-2018-10892, CVE-2020-8694: files of the kernel are open in /proc and /sys | `kernel_paths_are_masked_and_read_only` |
//! | CVE-2018-15664, CVE-2019-10152, CVE-2019-18466, CVE-2021-41089, CVE-2026-41568, CVE-2026-42306: `cp` follows a link that a container exchanges | `a_link_that_is_put_in_the_way_leads_nowhere` |
//! | CVE-2019-5736: a container overwrites the program that started it | `own_program_cannot_be_overwritten` |
//! | CVE-2019-14271: `cp` loads what the container has for a library | `is_truly_static` |
//! | CVE-2019-16884, CVE-2019-19921, CVE-2023-27561, CVE-2023-28642, CVE-2026-41579: an image's link or a volume lies where /proc or /dev should | `links_for_kernel_directories_are_refused`, `nothing_of_the_images_is_mounted_over_proc` |
//! | CVE-2020-15157: a password goes where a registry sends its client | `credentials_do_not_follow_a_redirect` |
//! | CVE-2021-21285: a malformed manifest ends the engine | `hostile_manifests_are_read_or_refused` |
//! | CVE-2021-30465, CVE-2024-45310: a link is exchanged in a volume while something is mounted there | `a_link_that_is_put_in_the_way_leads_nowhere` |
//! | CVE-2021-32760, CVE-2025-11395, CVE-2025-47290, CVE-2026-17106: a layer changes files outside by way of its links | `layers_that_try_to_escape`, `no_archive_reaches_outside` |
//! | CVE-2021-41092: a password goes to another registry | `credentials_for_a_registry_do_not_follow_its_name_elsewhere` |
//! | CVE-2021-41190: a manifest is an index to somebody else | `what_could_be_read_two_ways_is_refused` |
//! | CVE-2021-43784: a bundle asks for more than the numbers in a message can say | `a_bundle_may_not_ask_for_more_than_can_be` |
//! | CVE-2022-0492: the kernel starts, on the machine, what a container has told it by way of its cgroups | `no_cgroup_tells_the_kernel_what_to_start` |
//! | CVE-2022-23471, CVE-2025-64329: each client that attaches and leaves costs something for ever | `two_hundred_clients_are_told_at_once_and_leave_nothing` |
//! | CVE-2022-23648: an image's volume lies above its root | `a_volume_above_the_root_of_its_image_is_empty` |
//! | CVE-2022-24769, CVE-2022-27649, CVE-2022-27650: capabilities are inherited | `status_is_dockers_for_start_and_exec` |
//! | CVE-2022-36109, CVE-2023-25173: a program has other groups than its user | `status_is_dockers_for_start_and_exec` |
//! | CVE-2023-25153: an archive's documents fill the memory | `a_document_counts_as_often_as_it_is_asked_for` |
//! | CVE-2023-28840, CVE-2023-28841, CVE-2023-28842: an encrypted network carries plain text, or takes it | `encrypted_networks_carry_nothing_in_plain_text` |
//! | CVE-2024-21626: a directory of the host's is left open | `working_directory_outside_is_refused`, `no_program_is_found_by_way_of_a_descriptor` |
//! | CVE-2024-40635: a number as user is so large that it is root's | `users_groups_and_homes` |
//! | CVE-2025-31133, CVE-2025-52565: /dev/null or a terminal is replaced before it is mounted somewhere | `a_device_that_is_replaced_is_not_taken_for_it` |
//! | CVE-2025-62518: two readers find different files in an archive | `archives_that_readers_read_differently_are_refused` |
//! | CVE-2026-41567: `cp` has an archive unpacked by a program of the container's | `archives_are_read_as_if_they_were_not_compressed` |
//! | CVE-2026-47262: an image's list of users fills the memory | `users_groups_and_homes`, `what_was_cut_off_is_no_line` |
//! | CVE-2026-53488: an image's labels are taken for orders | `an_image_does_not_make_its_containers_tasks` |

use std::fs;
use std::os::unix::fs::symlink;

use skep_tests::images::tutorial::busybox_program;
use skep_tests::{Lab, program};

use crate::killed::traced;

#[test]
fn who_joins_a_container_cannot_be_looked_into() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.skep(&["run", "-d", "--name", "box", "busybox", "sleep", "1000"]).ok();
    let (finished, log) = traced(node, &["-e", "trace=prctl,setns"], &["exec", "box", "true"]);
    finished.ok();
    let first = |words: &str| log.lines().position(|line| line.contains(words));
    let (closed, joined) = (first("PR_SET_DUMPABLE, SUID_DUMP_DISABLE"), first("CLONE_NEWPID"));
    assert!(closed.is_some() && closed < joined, "{log}");
    node.skep(&["rm", "-f", "box"]).ok();
}

/// The container exchanges a directory for a link to one of the machine's, and back, as fast as it can.
#[test]
fn a_link_that_is_put_in_the_way_leads_nowhere() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let path = |name: &str| lab.directory().join(name).display().to_string();
    let (outside, file, back) = (path("outside"), path("file"), path("back"));
    fs::create_dir(&outside).unwrap();
    fs::write(format!("{outside}/secret"), "secret").unwrap();
    fs::write(&file, "").unwrap();
    let exchange = format!(
        "mkdir /shared/way; while :; do mv /shared/way /shared/kept; ln -s {outside} /shared/way; rm /shared/way; \
         mv /shared/kept /shared/way; done 2>/dev/null"
    );
    node.skep(&["run", "-d", "--name", "racer", "-v", "shared:/shared", "busybox", "sh", "-c", &exchange]).ok();
    for round in 0..15 {
        // Done or refused, as the directory is there or not.
        node.skep(&["cp", &file, &format!("racer:/shared/way/copied-{round}")]);
        node.skep(&["cp", "racer:/shared/way/secret", &back]);
        let mount = format!("{file}:/shared/way/mounted-{round}");
        node.skep(&["run", "--rm", "-v", "shared:/shared", "-v", &mount, "busybox", "true"]);
    }
    node.skep(&["rm", "-f", "racer"]).ok();
    assert_eq!(program::tool(&["ls", &outside]).unwrap(), "secret");
    assert!(!fs::exists(&back).unwrap(), "a file of the machine's came back");
}

/// Whatever is written into `release_agent` of a hierarchy is executed as the machine's root. What can be opened gets what it has.
#[test]
fn no_cgroup_tells_the_kernel_what_to_start() {
    let lab = Lab::shared(1);
    let look = "mkdir -p /own; mount -t cgroup -o $0 none /own; \
        for file in /own/release_agent /sys/fs/cgroup/release_agent /sys/fs/cgroup/*/release_agent; do \
        [ -e $file ] && agent=$(cat $file) && echo \"$agent\" >$file && echo $file can be written to; done";
    let everywhere = "for kind in cpu memory pids freezer rdma misc; do \
        sh -c \"$0\" $kind; unshare -Urm sh -c \"$0\" $kind; done 2>/dev/null; echo looked";
    let run = ["run", "--rm", "busybox", "sh", "-c", everywhere, look];
    assert_eq!(lab.node(1).skep(&run).ok(), "looked");
}

#[test]
fn a_volume_above_the_root_of_its_image_is_empty() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let outside = lab.directory().join("outside");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("secret"), "secret").unwrap();
    let tree = lab.directory().join("tree");
    fs::create_dir_all(tree.join("bin")).unwrap();
    program::copy(&busybox_program().unwrap(), &tree.join("bin/busybox")).unwrap();
    let (archive, outside) = (format!("{}.tar", tree.display()), outside.display());
    program::tool(&["tar", "-C", tree.to_str().unwrap(), "-cf", &archive, "."]).unwrap();
    let above = "/..".repeat(10);
    let volumes = format!("VOLUME [\"{above}{outside}\", \"{}{outside}\"]", &above[1..]);
    node.skep(&["import", "--change", &volumes, &archive, "above"]).ok();
    assert_eq!(node.skep(&["run", "--rm", "above", "/bin/busybox", "ls", "-A", &outside.to_string()]).ok(), "");
    assert_eq!(program::tool(&["ls", &outside.to_string()]).unwrap(), "secret");
}

#[test]
fn a_device_that_is_replaced_is_not_taken_for_it() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let devices = lab.directory().join("devices");
    fs::create_dir(&devices).unwrap();
    let pattern = fs::read("/proc/sys/kernel/core_pattern").unwrap();
    symlink("/proc/sys/kernel/core_pattern", devices.join("null")).unwrap();
    fs::write(devices.join("ptmx"), "").unwrap();
    let over = |place: &str| format!("{}:{place}", devices.display());
    let masked = "cat /proc/interrupts /proc/keys 2>/dev/null | wc -c; echo x > /dev/null";
    let run = node.skep(&["run", "--rm", "-v", &over("/dev"), "busybox", "sh", "-c", masked]);
    assert_eq!(run.stdout.trim(), "0", "{run}");
    assert_eq!(fs::read("/proc/sys/kernel/core_pattern").unwrap(), pattern);
    let terminal = "/dev/pts/ptmx is not a terminal multiplexer";
    let terminals = over("/dev/pts");
    node.skep(&["run", "--rm", "-t", "-v", &terminals, "busybox", "true"]).fails_saying(125, &[terminal]);
    node.skep(&["run", "-d", "--name", "box", "-v", &terminals, "busybox", "sleep", "1000"]).ok();
    node.skep(&["exec", "-t", "box", "true"]).fails_saying(126, &[terminal]);
    node.skep(&["rm", "-f", "box"]).ok();
}
