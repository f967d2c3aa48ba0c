//! Tests of container confinement beyond capabilities and seccomp.

use std::fs;

use skep_tests::Lab;

/// The expected behaviour depends on the kernel; the VM of `make test-vm` has AppArmor.
#[test]
fn apparmor_confines_containers_when_enabled_in_kernel() {
    let lab = Lab::new(1).unwrap();
    let one = lab.node(1);
    let enabled = fs::read_to_string("/sys/module/apparmor/parameters/enabled").is_ok_and(|text| text.starts_with('Y'));
    assert_eq!(one.skep(&["info", "-f", "{{.SecurityOptions}}"]).ok().contains("name=apparmor"), enabled);

    // With these flags, only AppArmor can prevent the mount.
    let open = ["--cap-add", "SYS_ADMIN", "--security-opt", "seccomp=unconfined"];
    let mounts = |flags: &[&str]| {
        let command = [&["run", "--rm"], open.as_slice(), flags, &["busybox", "mount", "-t", "tmpfs", "x", "/dev/shm"]];
        one.skep(&command.concat()).code == 0
    };
    assert_eq!(mounts(&[]), !enabled);
    assert!(mounts(&["--security-opt", "apparmor=unconfined"]) && mounts(&["--privileged"]));

    one.skep(&[&["run", "-d", "--name", "app"], open.as_slice(), &["busybox", "sleep", "1000"]].concat()).ok();
    assert_eq!(one.skep(&["exec", "--privileged", "app", "mount", "-t", "tmpfs", "x", "/dev/shm"]).code == 0, !enabled);
    let profile = if enabled { "docker-default" } else { "" };
    assert_eq!(one.skep(&["inspect", "-f", "{{.AppArmorProfile}}", "app"]).ok().trim(), profile);
    // The container's processes can still signal each other and be stopped.
    one.skep(&["exec", "app", "sh", "-c", "sleep 1000 & kill $!"]).ok();
    one.skep(&["stop", "-t", "5", "app"]).ok();

    let unknown = ["run", "--rm", "--security-opt", "apparmor=nobodys", "busybox", "true"];
    let message = if enabled { "is not loaded" } else { "AppArmor is not enabled on this machine" };
    one.skep(&unknown).fails_saying(125, &["nobodys", message]);
}

#[test]
fn explicit_seccomp_profile_applies_to_privileged_containers() {
    let lab = Lab::new(1).unwrap();
    let (node, profile) = (lab.node(1), lab.directory().join("profile.json"));
    let rule = r#"{"names": ["chown", "fchownat", "lchown"], "action": "SCMP_ACT_ERRNO"}"#;
    fs::write(&profile, format!(r#"{{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{rule}]}}"#)).unwrap();
    let option = format!("seccomp={}", profile.display());
    node.skep(&["run", "--rm", "--privileged", "busybox", "chown", "1", "/tmp"]).ok();
    node.skep(&["run", "--rm", "--privileged", "--security-opt", &option, "busybox", "chown", "1", "/tmp"])
        .fails_saying(1, &["not permitted"]);
    let builtin = ["run", "--rm", "--privileged", "--security-opt", "seccomp=builtin", "busybox"];
    node.skep(&[&builtin[..], &["grep", "Seccomp:.2", "/proc/self/status"]].concat()).ok();
    node.skep(&["run", "-d", "--name", "app", "--security-opt", &option, "busybox", "sleep", "1000"]).ok();
    node.skep(&["exec", "--privileged", "app", "chown", "1", "/tmp"]).fails_saying(1, &["not permitted"]);
}

#[test]
fn default_seccomp_and_apparmor_profiles_deny_af_alg() {
    const LIBRARIES: &str = "/host/lib/x86_64-linux-gnu";
    let lab = Lab::new(1).unwrap();
    let loader = format!("{LIBRARIES}/ld-linux-x86-64.so.2");
    let errno = |flags: &[&str], family: &str| {
        let script = format!("print socket(S, {family}, 0) ? 0 : $! + 0");
        let perl = ["busybox", &loader, "--library-path", LIBRARIES, "/host/bin/perl", "-e", &script];
        lab.node(1).skep(&[&["run", "--rm", "-v", "/usr:/host:ro"], flags, &perl].concat()).ok()
    };
    let (alg, eperm, eacces) = ("38, 5", "1", "13");
    assert_eq!(errno(&[], alg), eperm);
    assert_eq!([errno(&[], "1, 1"), errno(&[], "2, 1")], ["0", "0"]);
    let has_apparmor = lab.node(1).skep(&["info", "-f", "{{.SecurityOptions}}"]).ok().contains("name=apparmor");
    assert_eq!(errno(&["--security-opt", "seccomp=unconfined"], alg) == eacces, has_apparmor);
}
