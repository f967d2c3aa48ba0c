//! Tests of Container Device Interface (CDI) devices, built from device nodes that every host has.

use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use skep_runtime::LogStream;
use skep_runtime::config::{ContainerConfig, Device, DeviceRequest};

use crate::fixture::{Case, Node};

pub(crate) const ALL: &[Case] = &[
    ("cdi_device_applies_its_container_edits", cdi_device_applies_its_container_edits),
    ("unsupported_or_failing_cdi_edits_are_named_in_error", unsupported_or_failing_cdi_edits_are_named_in_error),
    ("device_directory_expands_to_the_devices_in_it", device_directory_expands_to_the_devices_in_it),
];

fn describe(node: &Node, devices: &str) {
    let directory = node.directory.path().join("root/cdi");
    std::fs::create_dir_all(&directory).unwrap();
    let text = format!("cdiVersion: 1.1.0\nkind: skep.test/card\ndevices:\n{devices}");
    std::fs::write(directory.join("card.yaml"), text).unwrap();
}

fn with_card(config: ContainerConfig, name: &str) -> ContainerConfig {
    ContainerConfig { device_requests: vec![DeviceRequest::of_names(vec![format!("skep.test/card={name}")])], ..config }
}

fn cdi_device_applies_its_container_edits(node: &Node) {
    let library = node.directory.path().join("library");
    std::fs::create_dir(&library).unwrap();
    std::fs::write(library.join("file"), "driver\n").unwrap();
    // Like a vendor's hook, this one finds the container's files through the bundle path on its stdin.
    let hook = "bundle=$(sed 's/.*\"bundle\":\"\\([^\"]*\\)\".*/\\1/'); echo $0 $CARD > $bundle/../rootfs/hooked";
    let hook = hook.replace('\'', "''");
    describe(
        node,
        &format!(
            "- name: one
  containerEdits:
    env: [CARD=1, FROM=card]
    additionalGids: [0, 4711]
    deviceNodes:
    - {{path: /dev/card/null, hostPath: /dev/null, permissions: rw}}
    - {{path: /dev/card/zero, type: c, major: 1, minor: 5, fileMode: 384, uid: 0, gid: 7}}
    - {{path: /dev/card/full, hostPath: /dev/full, fileMode: 384}}
    mounts:
    - {{hostPath: {library}, containerPath: /usr/lib/card, options: [ro, nosuid, nodev, bind]}}
    hooks:
    - {{hookName: createContainer, path: /bin/sh, args: [hook, -c, '{hook}'], env: [CARD=2]}}
",
            library = library.display()
        ),
    );
    let script = "ls -ln /dev/card | awk 'NR > 1 { print $1, $3, $4, $5, $6, $10 }'; echo $CARD $FROM; id -G; \
                  head -c1 /dev/card/zero | wc -c; echo x > /dev/card/null && echo written; cat /usr/lib/card/file /hooked; \
                  grep -c ' /usr/lib/card [^ ]* ro,nosuid,nodev' /proc/mounts";
    let mut config = with_card(node.shell(script), "one");
    config.user = Some("0".to_owned());
    let id = node.run(&config);
    assert_eq!(node.runtime.wait(&id).unwrap(), 0, "{}", node.log(&id, LogStream::Stderr));
    let expected = "crw------- 0 0 1, 7 full\ncrw-rw-rw- 0 0 1, 3 null\ncrw------- 0 7 1, 5 zero\n1 card\n0 4711\n1\n\
                    written\ndriver\nhook 2\n1\n";
    assert_eq!(node.log(&id, LogStream::Stdout), expected);

    // A device node without a specified owner belongs to the container's user.
    config = with_card(node.shell("stat -c '%u %g' /dev/card/full /dev/card/zero; echo x > /dev/card/full"), "one");
    config.user = Some("bee".to_owned());
    let id = node.run(&config);
    assert_eq!(node.runtime.wait(&id).unwrap(), 1);
    assert_eq!(node.log(&id, LogStream::Stdout), "1000 1000\n0 7\n");
    assert!(node.log(&id, LogStream::Stderr).contains("No space left"), "{}", node.log(&id, LogStream::Stderr));
}

fn unsupported_or_failing_cdi_edits_are_named_in_error(node: &Node) {
    let edits = [
        ("rdt", "intelRdt: {closID: x}", "skep.test/card=rdt: it needs intelRdt, which is not supported"),
        ("net", "netDevices: [{hostInterfaceName: eth0, name: eth0}]", "netDevices, which is not supported"),
        ("hook", "hooks: [{hookName: poststop, path: /bin/true}]", "a hook \"poststop\", which is not supported"),
        (
            "failing",
            "hooks: [{hookName: createContainer, path: /bin/sh, args: [sh, -c, exit 3]}]",
            "one of the hooks /bin/sh may have failed",
        ),
        ("missing", "deviceNodes: [{path: /dev/no-such-device}]", "/dev/no-such-device"),
        ("type", "deviceNodes: [{path: /dev/null, type: b}]", "/dev/null is not a device of type \"b\""),
        ("outside", "deviceNodes: [{path: /etc/passwd, hostPath: /dev/null}]", "\"/etc/passwd\" is not below /dev"),
        ("up", "mounts: [{hostPath: /, containerPath: /a/../../b}]", "contains \"..\""),
        ("proc", "mounts: [{hostPath: /, containerPath: /proc/1}]", "is below /proc"),
        ("nfs", "mounts: [{hostPath: /, containerPath: /a, type: nfs}]", "mount type \"nfs\""),
        ("option", "mounts: [{hostPath: /, containerPath: /a, options: [odd]}]", "the mount option \"odd\""),
    ];
    let devices = edits.map(|(name, text, _)| format!("- {{name: {name}, containerEdits: {{{text}}}}}\n"));
    describe(node, &devices.concat());
    let failure = |name: &str| {
        let id = node.create(&with_card(node.config(&["true"]), name));
        node.runtime.start(&id).unwrap_err().to_string()
    };
    for (name, _, expected) in edits {
        let message = failure(name);
        assert!(message.contains(expected), "{name}: {message}");
    }
    assert!(failure("none").contains("unresolvable CDI devices skep.test/card=none"));
    std::fs::write(node.directory.path().join("root/cdi/card.yaml"), "nonsense").unwrap();
    assert!(failure("rdt").contains("card.yaml: invalid type"), "{}", failure("rdt"));
}

fn device_directory_expands_to_the_devices_in_it(node: &Node) {
    let directory = node.directory.path().join("sound");
    std::fs::create_dir_all(directory.join("deep/none")).unwrap();
    std::fs::write(directory.join("file"), "").unwrap();
    for (name, minor) in [("null", 3), ("deep/zero", 5)] {
        mknod(&directory.join(name), SFlag::S_IFCHR, Mode::from_bits_truncate(0o666), makedev(1, minor)).unwrap();
    }
    let with_devices = |directory: &std::path::Path| {
        let source = directory.to_owned();
        let devices = vec![Device { source, target: "/dev/sound".to_owned(), permissions: "rwm".to_owned() }];
        ContainerConfig { devices, ..node.shell("cd /dev/sound; find * -type c; head -c1 deep/zero | wc -c") }
    };
    let id = node.run(&with_devices(&directory));
    assert_eq!(node.runtime.wait(&id).unwrap(), 0, "{}", node.log(&id, LogStream::Stderr));
    assert_eq!(node.log(&id, LogStream::Stdout), "deep/zero\nnull\n1\n");
    let id = node.create(&with_devices(&directory.join("deep/none")));
    assert!(node.runtime.start(&id).unwrap_err().to_string().contains("no device nodes found in"));
}
