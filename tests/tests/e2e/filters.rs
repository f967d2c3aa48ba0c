//! Tests of `--filter` matching, which scripts rely on to choose what to remove.

use std::fs;

use skep_tests::Lab;
use skep_tests::program::run;

#[test]
fn name_filter_is_a_regular_expression() {
    // Use a private lab: the test counts all containers and prunes all volumes.
    let lab = Lab::new(1).unwrap();
    let node = lab.node(1);
    for name in ["web", "web2", "myweb"] {
        node.skep(&["create", "--name", name, "--network", "none", "-v", &format!("{name}:/data"), "busybox"]).ok();
    }
    let matching = |list: &[&str], filter: &str| {
        let mut args: Vec<&str> = list.to_vec();
        args.extend(["-f", filter]);
        let text = node.skep(&args).ok();
        let mut names: Vec<String> = text.lines().map(str::to_owned).collect();
        names.sort();
        names
    };
    for list in [&["ps", "-a", "--format", "{{.Names}}"][..], &["volume", "ls", "-q"]] {
        assert_eq!(matching(list, "name=^web$"), ["web"], "{list:?}");
        assert_eq!(matching(list, "name=^web"), ["web", "web2"], "{list:?}");
        assert_eq!(matching(list, "name=web"), ["myweb", "web", "web2"], "{list:?}");
        let mut args = list.to_vec();
        args.extend(["-f", "name=we[b"]);
        node.skep(&args).fails_saying(1, &["invalid filter 'name=we[b'"]);
    }
    assert_eq!(matching(&["ps", "-a", "--format", "{{.Names}}"], "name=^/web$"), ["web"]);
    assert_eq!(matching(&["network", "ls", "--format", "{{.Name}}"], "name=^b.*e$"), ["bridge"]);
    assert!(matching(&["network", "ls", "--format", "{{.Name}}"], "name=^ridge$").is_empty());
    for ancestor in ["busybox", "busybox:latest", "docker.io/library/busybox"] {
        assert_eq!(matching(&["ps", "-aq"], &format!("ancestor={ancestor}")).len(), 3, "{ancestor}");
    }
    assert!(matching(&["ps", "-aq"], "ancestor=busy").is_empty());
    let none = node.skep(&["network", "ls", "-q", "-f", "name=^none$"]).ok();
    for (filter, expected) in [
        ("volume=/data".to_owned(), 3),
        ("volume=web".to_owned(), 1),
        ("volume=/dat".to_owned(), 0),
        ("network=none".to_owned(), 3),
        (format!("network={none}"), 3),
        ("network=bridge".to_owned(), 0),
    ] {
        assert_eq!(matching(&["ps", "-aq"], &filter).len(), expected, "{filter}");
    }
    node.skep(&["ps", "-a", "-f", "publish=many"]).fails_saying(1, &["invalid filter 'publish=many'"]);
    node.skep(&["rm", "web", "web2", "myweb"]).ok();
    node.skep(&["volume", "create", "--label", "keep=yes", "kept"]).ok();
    let pruned = node.skep(&["volume", "prune", "-f", "-a", "--filter", "label!=keep"]).ok();
    assert!(pruned.contains("web2") && !pruned.contains("kept"), "{pruned}");
    // The same filter, set in the Docker client's config.json.
    fs::write(lab.directory().join("config.json"), r#"{"pruneFilters": ["label!=keep"]}"#).unwrap();
    for args in [&["volume", "prune", "-af"][..], &["system", "prune", "-f", "--volumes"]] {
        let pruned = run(node.command(args).env("DOCKER_CONFIG", lab.directory())).unwrap().ok();
        assert!(pruned.starts_with("Total reclaimed space: "), "{pruned}");
    }
    node.skep(&["volume", "rm", "kept"]).ok();
    assert!(matching(&["images", "--format", "{{.Repository}}"], "label!=keep").contains(&"busybox".to_owned()));
}
