//! Containers under SELinux. `make test-vm` boots a kernel with it and a policy of its own for this.

use std::fs;

use skep_tests::Lab;

/// On other machines nothing is labelled, and what asks for a label changes nothing.
#[test]
fn containers_reach_the_files_that_are_labelled_for_them() {
    let lab = Lab::new(1).unwrap();
    let one = lab.node(1);
    let own = fs::read_to_string("/proc/self/attr/current").unwrap_or_default();
    let enabled = own.contains(":container_runtime_t:");
    assert_eq!(one.skep(&["info", "-f", "{{.SecurityOptions}}"]).ok().contains("name=selinux"), enabled);

    let data = lab.directory().join("data");
    fs::create_dir(&data).unwrap();
    fs::write(data.join("note"), "hello").unwrap();
    let reads = |mode: &str, flags: &[&str]| {
        let volume = format!("{}:/data{mode}", data.display());
        let command =
            [&["run", "--rm", "-v", &volume], flags, &["busybox", "cat", "/data/note", "/etc/hosts"]].concat();
        one.skep(&command)
    };
    one.skep(&["create", "--name", "asks", "-v", &format!("{}:/data:ro,z", data.display()), "busybox"]).ok();
    assert!(one.skep(&["inspect", "-f", "{{json .HostConfig.Binds}}", "asks"]).ok().contains(":/data:ro,z"));
    assert_eq!(reads("", &[]).code == 0, !enabled);
    reads("", &["--security-opt", "label=disable"]).ok();
    reads("", &["--privileged"]).ok();
    // For every container, and then for the one that asked last.
    reads(":z", &[]).ok();
    reads("", &[]).ok();
    reads(":ro,Z", &[]).ok();
    assert_eq!(reads("", &[]).code == 0, !enabled);
    let system = one.skep(&["run", "--rm", "-v", "/usr:/x:z", "busybox", "true"]);
    assert_eq!(system.stderr.contains("SELinux relabeling of /usr is not allowed"), enabled);

    one.skep(&["run", "-d", "--name", "app", "-v", "kept:/kept", "busybox", "sleep", "1000"]).ok();
    let label = ["exec", "app", "cat", "/proc/self/attr/current"];
    if enabled {
        let label = one.skep(&label).ok();
        assert!(label.starts_with("system_u:system_r:container_t:s0:c"), "{label}");
        let shown = one.skep(&["inspect", "-f", "{{.ProcessLabel}}", "app"]).ok();
        assert_eq!(label.trim_end_matches('\0'), shown.trim());
    }
    one.skep(&["exec", "app", "sh", "-c", "echo x > /kept/x && echo x > /dev/shm/x && echo x > /x"]).ok();
    one.skep(&["run", "--rm", "-v", "kept:/kept", "busybox", "cat", "/kept/x"]).ok();
}
