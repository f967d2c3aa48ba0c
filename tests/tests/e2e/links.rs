//! Container links: aliases by which one container knows another.

use skep_tests::Lab;

#[test]
fn container_link_provides_alias_and_environment_variables() {
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    let address = |name: &str| {
        let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
        node.skep(&["inspect", "--format", format, name]).ok()
    };
    let sleep = ["busybox", "sleep", "100000"];
    let run = |args: &[&str]| node.skep(&[&["run", "-d"], args, &sleep].concat());
    run(&["--link", "db"]).fails_saying(125, &["could not get container for db: No such container: db"]);
    run(&["--name", "redis", "--expose", "6379", "-e", "MODE=fast"]).ok();
    run(&["--name", "web", "--link", "redis:my-db", "-e", "MY_DB_ENV_MODE=mine"]).ok();
    let sh = |name: &str, script: &str| node.skep(&["exec", name, "sh", "-c", script]);
    let first = address("redis");
    let output = sh("web", "echo $MY_DB_PORT_6379_TCP_ADDR $MY_DB_NAME $MY_DB_ENV_MODE").ok();
    assert_eq!(output, format!("{first} /web/my-db mine"));
    for name in ["my-db", "redis"] {
        sh("web", &format!("ping -c 1 {name}")).ok();
    }
    assert_eq!(
        node.skep(&["inspect", "--format", "{{json .HostConfig.Links}}", "web"]).ok(),
        r#"["/redis:/web/my-db"]"#
    );

    // The link still resolves after the target's address changes.
    node.skep(&["stop", "-t", "0", "redis"]).ok();
    node.skep(&["restart", "-t", "0", "web"])
        .fails_saying(1, &["Cannot link to a non running container: /redis AS /web/my-db"]);
    run(&["--name", "squatter"]).ok();
    run(&["--name", "another"]).ok();
    node.skep(&["start", "redis"]).ok();
    node.skep(&["start", "web"]).ok();
    assert!(sh("web", "grep my-db /etc/hosts").ok().starts_with(&address("redis")));
    node.skep(&["stop", "-t", "0", "redis"]).ok();
    run(&["--name", "third"]).ok();
    node.skep(&["rename", "redis", "valkey"]).ok();
    node.skep(&["start", "valkey"]).ok();
    node.skep(&["rename", "valkey", "redis"]).ok();
    let moved = address("redis");
    assert_ne!(moved, first);
    assert!(sh("web", "grep my-db /etc/hosts").ok().starts_with(&moved), "{moved}");

    // A corrupt /etc/hosts in a linking container does not keep the target from starting.
    for spoilt in [r"printf '\377' > /etc/hosts", "head -c 2000000 /dev/zero > /etc/hosts"] {
        sh("web", spoilt).ok();
        node.skep(&["restart", "-t", "0", "redis"]).ok();
    }

    // On a network with DNS, the DNS server resolves the link, so the target need not exist yet.
    node.skep(&["network", "create", "app"]).ok();
    run(&["--name", "client", "--network", "app", "--link", "server:s"]).ok();
    sh("client", "nslookup s").fails(1);
    run(&["--name", "server", "--network", "app"]).ok();
    sh("client", "ping -c 1 s").ok();
    sh("server", "nslookup s").fails(1);
    run(&["--name", "late"]).ok();
    node.skep(&["network", "connect", "--link", "client:c", "app", "late"]).ok();
    sh("late", "ping -c 1 c").ok();
    let inspected = node.skep(&["inspect", "--format", "{{json .NetworkSettings.Networks.app.Links}}", "client"]).ok();
    assert_eq!(inspected, r#"["server:s"]"#);
    let all = ["redis", "web", "squatter", "another", "third", "client", "server", "late"];
    node.skep(&[&["rm", "-f"][..], &all].concat()).ok();
}
