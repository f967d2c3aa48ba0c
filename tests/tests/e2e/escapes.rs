//! Known vulnerabilities of runc, containerd, moby, buildah and podman that a container, image, registry or client could exploit, and
//! the tests that show that skep is not affected.
//!
//! | what the vulnerability allowed | tests |
//! |---|---|
//! | CVE-2016-3697: a numeric UID is looked up as a user name in the image's /etc/passwd, and can resolve to root | `numeric_user_and_group_are_not_looked_up_as_names` |
//! | CVE-2016-9962: a container can ptrace an exec process while it joins, and use its host file descriptors | `exec_process_is_non_dumpable_before_joining_container` |
//! | CVE-2017-14992: a small compressed layer (a gzip bomb) exhausts memory when it is unpacked | `layer_entries_that_exceed_limits_are_rejected`, `layer_decompression_stops_when_the_reader_is_dropped` |
//! | CVE-2018-10892, CVE-2020-8694: sensitive host files in /proc and /sys (ACPI, RAPL power counters) are not masked | `sensitive_proc_and_sys_paths_are_masked_or_read_only` |
//! | CVE-2018-15664, CVE-2019-10152, CVE-2019-18466, CVE-2021-41089, CVE-2026-41568, CVE-2026-42306: `cp` follows a symlink that the container plants or swaps in, and accesses host files | `symlink_swap_race_does_not_redirect_cp_or_mounts_to_host` |
//! | CVE-2019-5736: a container overwrites the host's runtime binary through /proc/self/exe | `container_cannot_overwrite_runtime_binary` |
//! | CVE-2019-14271: `cp` loads NSS libraries from the container into a privileged host process | `binary_is_statically_linked` |
//! | CVE-2019-16884, CVE-2019-19921, CVE-2023-27561, CVE-2023-28642, CVE-2026-41579: a symlink or volume at /proc or /dev redirects the runtime's mounts and writes, e.g. to bypass AppArmor | `image_with_symlink_at_proc_sys_or_dev_is_rejected`, `oci_rootfs_symlink_cannot_redirect_mount_over_proc` |
//! | CVE-2020-15157: registry credentials are sent to another server that a manifest names for a layer | `registry_credentials_are_not_sent_to_redirect_target` |
//! | CVE-2021-21285: pulling a malformed manifest crashes the daemon | `hostile_manifests_are_parsed_or_rejected` |
//! | CVE-2021-30465, CVE-2024-45310: a symlink swapped in a shared volume during mount setup redirects a mount, or its mount point, to the host | `symlink_swap_race_does_not_redirect_cp_or_mounts_to_host` |
//! | CVE-2021-32760, CVE-2025-11395, CVE-2025-47290, CVE-2026-17106: extracting a crafted archive follows its links and modifies files outside the destination | `pulled_layers_cannot_modify_files_outside_the_image`, `no_archive_writes_outside_the_layer_root` |
//! | CVE-2021-41092: credentials for a private registry are sent to another registry | `credentials_are_not_sent_to_rewritten_registry_location` |
//! | CVE-2021-41190: clients read the same document differently, as an image manifest or as an index | `manifest_that_is_both_image_and_index_is_rejected` |
//! | CVE-2021-43784: an oversized bundle value overflows a 16-bit netlink length and injects namespace configuration | `oci_bundle_with_excessive_or_invalid_config_is_rejected` |
//! | CVE-2022-0492: a container sets the cgroup v1 `release_agent`, which the kernel runs as root on the host | `container_cannot_write_cgroup_release_agent` |
//! | CVE-2022-23471, CVE-2025-64329: exec and attach sessions leak goroutines until the daemon runs out of memory | `api_streams_to_two_hundred_clients_without_leaks` |
//! | CVE-2022-23648: an image's volume path with `..` copies host files into the container | `image_volume_path_with_dot_dot_exposes_no_host_files` |
//! | CVE-2022-24769, CVE-2022-27649, CVE-2022-27650: processes start with a non-empty inheritable capability set | `capabilities_groups_and_seccomp_match_docker_for_start_and_exec` |
//! | CVE-2022-36109, CVE-2023-25173: supplementary groups are set up incorrectly, so a process can bypass group-based file restrictions | `capabilities_groups_and_seccomp_match_docker_for_start_and_exec` |
//! | CVE-2023-25153: importing an image archive reads its JSON files without a size limit and exhausts memory | `image_load_fails_once_repeated_config_reads_exceed_total_size_limit` |
//! | CVE-2023-28840, CVE-2023-28841, CVE-2023-28842: an encrypted overlay network sends or accepts unencrypted packets | `encrypted_networks_carry_nothing_in_plain_text` |
//! | CVE-2024-21626: a leaked descriptor of a host directory is reachable through /proc/self/fd, as working directory or executable path | `working_directory_in_proc_self_fd_is_rejected`, `host_binary_cannot_be_executed_through_leaked_fd` |
//! | CVE-2024-40635: a UID or GID above the 32-bit signed maximum overflows, and the container runs as root | `user_lookup_sets_ids_and_home_and_handles_invalid_input` |
//! | CVE-2025-31133, CVE-2025-52565: /dev/null or the console's pty is replaced with a symlink, so the runtime bind-mounts a /proc file writable | `replaced_dev_null_or_ptmx_is_not_used_as_the_device` |
//! | CVE-2025-62518: conflicting PAX and ustar sizes make tar parsers find different files in one archive | `ambiguous_tar_extension_headers_are_rejected` |
//! | CVE-2026-41567: `cp` runs a decompression binary from the container with host privileges | `xz_and_bzip2_are_decompressed_and_other_input_passes_through` |
//! | CVE-2026-47262: parsing an image's oversized /etc/passwd or /etc/group exhausts memory | `user_lookup_sets_ids_and_home_and_handles_invalid_input`, `truncated_last_passwd_line_is_dropped` |
//! | CVE-2026-53488: image labels are copied to the container, where the engine trusts them as its own configuration | `swarm_task_labels_are_not_inherited_from_image` |

use std::fs;
use std::os::unix::fs::symlink;

use skep_tests::images::tutorial::busybox_program;
use skep_tests::{Lab, program};

use crate::killed::traced;

#[test]
fn exec_process_is_non_dumpable_before_joining_container() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    node.skep(&["run", "-d", "--name", "box", "busybox", "sleep", "1000"]).ok();
    let (finished, log) = traced(node, &["-e", "trace=prctl,setns"], &["exec", "box", "true"]);
    finished.ok();
    let first = |needle: &str| log.lines().position(|line| line.contains(needle));
    let (closed, joined) = (first("PR_SET_DUMPABLE, SUID_DUMP_DISABLE"), first("CLONE_NEWPID"));
    assert!(closed.is_some() && closed < joined, "{log}");
    node.skep(&["rm", "-f", "box"]).ok();
}

/// The container swaps a directory with a symlink to a host directory, and back, as fast as it can.
#[test]
fn symlink_swap_race_does_not_redirect_cp_or_mounts_to_host() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let path = |name: &str| lab.directory().join(name).display().to_string();
    let (outside, file, copied_out) = (path("outside"), path("file"), path("back"));
    fs::create_dir(&outside).unwrap();
    fs::write(format!("{outside}/secret"), "secret").unwrap();
    fs::write(&file, "").unwrap();
    let exchange = format!(
        "mkdir /shared/way; while :; do mv /shared/way /shared/kept; ln -s {outside} /shared/way; rm /shared/way; \
         mv /shared/kept /shared/way; done 2>/dev/null"
    );
    node.skep(&["run", "-d", "--name", "racer", "-v", "shared:/shared", "busybox", "sh", "-c", &exchange]).ok();
    for attempt in 0..15 {
        // Each command succeeds or fails, depending on whether the directory is there at that moment.
        node.skep(&["cp", &file, &format!("racer:/shared/way/copied-{attempt}")]);
        node.skep(&["cp", "racer:/shared/way/secret", &copied_out]);
        let mount = format!("{file}:/shared/way/mounted-{attempt}");
        node.skep(&["run", "--rm", "-v", "shared:/shared", "-v", &mount, "busybox", "true"]);
    }
    node.skep(&["rm", "-f", "racer"]).ok();
    assert_eq!(program::tool(&["ls", &outside]).unwrap(), "secret");
    assert!(!fs::exists(&copied_out).unwrap(), "cp copied a host file through the symlink");
}

/// The kernel runs a hierarchy's `release_agent` as host root. The script only writes back each file's current value.
#[test]
fn container_cannot_write_cgroup_release_agent() {
    let lab = Lab::new(1).unwrap();
    let probe = "mkdir -p /own; mount -t cgroup -o $0 none /own; \
        for file in /own/release_agent /sys/fs/cgroup/release_agent /sys/fs/cgroup/*/release_agent; do \
        [ -e $file ] && agent=$(cat $file) && echo \"$agent\" >$file && echo $file can be written to; done";
    let probe_all = "for kind in cpu memory pids freezer rdma misc; do \
        sh -c \"$0\" $kind; unshare -Urm sh -c \"$0\" $kind; done 2>/dev/null; echo looked";
    let run = ["run", "--rm", "busybox", "sh", "-c", probe_all, probe];
    assert_eq!(lab.node(1).skep(&run).ok(), "looked");
}

#[test]
fn image_volume_path_with_dot_dot_exposes_no_host_files() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let outside = lab.directory().join("outside");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("secret"), "secret").unwrap();
    let tree = lab.directory().join("tree");
    fs::create_dir_all(tree.join("bin")).unwrap();
    fs::copy(busybox_program().unwrap(), tree.join("bin/busybox")).unwrap();
    let (archive, outside) = (format!("{}.tar", tree.display()), outside.display());
    program::tool(&["tar", "-C", tree.to_str().unwrap(), "-cf", &archive, "."]).unwrap();
    let dot_dots = "/..".repeat(10);
    let volumes = format!("VOLUME [\"{dot_dots}{outside}\", \"{}{outside}\"]", &dot_dots[1..]);
    node.skep(&["import", "--change", &volumes, &archive, "above"]).ok();
    assert_eq!(node.skep(&["run", "--rm", "above", "/bin/busybox", "ls", "-A", &outside.to_string()]).ok(), "");
    assert_eq!(program::tool(&["ls", &outside.to_string()]).unwrap(), "secret");
}

#[test]
fn replaced_dev_null_or_ptmx_is_not_used_as_the_device() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let devices = lab.directory().join("devices");
    fs::create_dir(&devices).unwrap();
    let pattern = fs::read("/proc/sys/kernel/core_pattern").unwrap();
    symlink("/proc/sys/kernel/core_pattern", devices.join("null")).unwrap();
    fs::write(devices.join("ptmx"), "").unwrap();
    let bind_at = |target: &str| format!("{}:{target}", devices.display());
    let masked = "cat /proc/interrupts /proc/keys 2>/dev/null | wc -c; echo x > /dev/null";
    let run = node.skep(&["run", "--rm", "-v", &bind_at("/dev"), "busybox", "sh", "-c", masked]);
    assert_eq!(run.stdout.trim(), "0", "{run}");
    assert_eq!(fs::read("/proc/sys/kernel/core_pattern").unwrap(), pattern);
    let terminal = "/dev/pts/ptmx is not a terminal multiplexer";
    let terminals = bind_at("/dev/pts");
    node.skep(&["run", "--rm", "-t", "-v", &terminals, "busybox", "true"]).fails_saying(125, &[terminal]);
    node.skep(&["run", "-d", "--name", "box", "-v", &terminals, "busybox", "sleep", "1000"]).ok();
    node.skep(&["exec", "-t", "box", "true"]).fails_saying(126, &[terminal]);
    node.skep(&["rm", "-f", "box"]).ok();
}
