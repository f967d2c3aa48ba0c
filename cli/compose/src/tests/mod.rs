//! Tests of the Compose specification's rules, each with an example file.
#![allow(clippy::unwrap_used, clippy::panic)]

mod bundle;
mod compatibility;
mod extensions;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use crate::model::Condition;
use crate::{Environment, Loaded, Project, Request, Source, load};

/// Loads `/p/compose.yaml` from `files`, with `/p/more.yaml` as an override if present.
fn loaded(files: &[(&str, &str)], configure: impl Fn(&mut Request<'_>)) -> Result<Loaded, String> {
    let contents: BTreeMap<&Path, &str> = files.iter().map(|(path, text)| (Path::new(*path), *text)).collect();
    let read = |path: &Path| match contents.get(path) {
        Some(text) => Ok((*text).to_owned()),
        None => Err(io::Error::from(io::ErrorKind::NotFound)),
    };
    let paths = ["/p/compose.yaml", "/p/more.yaml"].into_iter().filter(|path| contents.contains_key(Path::new(path)));
    let mut request = Request {
        files: paths.map(Into::into).collect(),
        directory: "/p".into(),
        name: None,
        environment: Environment::from([("A".to_owned(), "1".to_owned()), ("HOME".to_owned(), "/root".to_owned())]),
        env_files: Vec::new(),
        profiles: Vec::new(),
        services: Vec::new(),
        is_raw: false,
        read: &read,
    };
    configure(&mut request);
    load(&request).map_err(|error| error.to_string())
}

fn project(text: &str) -> Project {
    loaded(&[("/p/compose.yaml", text)], |_| {}).unwrap().project
}

fn merged(base: &str, overlay: &str) -> Project {
    loaded(&[("/p/compose.yaml", base), ("/p/more.yaml", overlay)], |_| {}).unwrap().project
}

fn refused(text: &str) -> String {
    loaded(&[("/p/compose.yaml", text)], |_| {}).unwrap_err()
}

/// A service `web` with these keys.
fn web(keys: &str) -> String {
    format!("services:\n  web:\n    image: nginx\n    {}\n", keys.replace('\n', "\n    "))
}

#[test]
fn compose_errors_and_warnings_include_file_and_line() {
    for (keys, expected) in [
        ("imagee: x", "/p/compose.yaml:4: services.web: additional properties 'imagee' not allowed"),
        ("privileged: maybe", "/p/compose.yaml:4: services.web.privileged: \"maybe\" is neither true nor false"),
        ("deploy:\n  replicas: many", "/p/compose.yaml:5: services.web.deploy.replicas: \"many\" is not a number"),
        ("environment: {B: \"${C:?say it}\"}", "/p/compose.yaml:4: services.web.environment.B: required variable C"),
        ("networks: [front]", "/p/compose.yaml:4: services.web.networks: service \"web\" refers to undefined network"),
        ("ports: [\"80:x\"]", "/p/compose.yaml:4: services.web.ports: invalid port \"80:x\""),
        ("pull_policy: sometimes", "/p/compose.yaml:4: services.web.pull_policy: \"sometimes\" is not one of always"),
        ("cpu_rt_runtime: much", "/p/compose.yaml:4: services.web.cpu_rt_runtime: time: invalid duration \"much\""),
        ("image: again", "/p/compose.yaml:4: mapping key \"image\" already defined at line 3"),
        ("depends_on: [web]", "/p/compose.yaml:4: services.web.depends_on: dependency cycle detected: web -> web"),
    ] {
        let error = refused(&web(keys));
        assert!(error.starts_with(expected), "{error}");
    }
    let loaded = loaded(&[("/p/compose.yaml", &web("command: echo $NONE ${NONE}"))], |_| {}).unwrap();
    let warnings: Vec<String> = loaded.warnings.iter().map(ToString::to_string).collect();
    assert_eq!(warnings, ["/p/compose.yaml:4: The \"NONE\" variable is not set. Defaulting to a blank string."]);
    assert_eq!(loaded.project.place(&["services", "web", "command"]).unwrap().line, 4);
}

#[test]
fn compose_short_syntax_expands_to_long_syntax() {
    let keys = "command: sh -c 'a b'\nports: [\"127.0.0.1:8080-8081:80-81/udp\", 443, \"8000-8010:90\"]\n\
                volumes: [\"./a:/a:ro,cached\", \"data:/b\", /c]\nulimits: {nofile: 5}\nhealthcheck: {test: exit 0}\n\
                devices: [\"/dev/a:/dev/b:r\"]\nextra_hosts: {h: 1.2.3.4, six: [\"[::1]\"]}\ncpu_quota: 25000\ncpu_rt_runtime: 400ms\ngpus: all\nstop_grace_period: 1m30s\nmem_limit: 64m\n\
                labels: [a=b, c]\nenvironment: [A, B=2, NONE]";
    let project = project(&format!("{}volumes: {{data: }}\n", web(keys)));
    let web = &project.services["web"];
    assert_eq!(web.command.as_ref().unwrap(), &["sh", "-c", "a b"]);
    let ports: Vec<_> = web.ports.iter().map(|port| (port.target, port.published.as_deref())).collect();
    assert_eq!(ports, [(80, Some("8080")), (81, Some("8081")), (443, None), (90, Some("8000-8010"))]);
    assert_eq!((web.ports[0].host_ip.as_deref(), web.ports[0].protocol.as_deref()), (Some("127.0.0.1"), Some("udp")));
    let mounts: Vec<_> = web.volumes.iter().map(|mount| (mount.r#type.as_str(), mount.source.as_deref())).collect();
    assert_eq!(mounts, [("bind", Some("/p/a")), ("volume", Some("data")), ("volume", None)]);
    assert!(web.volumes[0].read_only && web.volumes[0].bind.as_ref().unwrap().create_host_path == Some(true));
    assert_eq!((web.ulimits["nofile"].soft, web.ulimits["nofile"].hard), (5, 5));
    assert_eq!(web.healthcheck.as_ref().unwrap().test, ["CMD-SHELL", "exit 0"]);
    assert_eq!((web.devices[0].target.as_str(), web.devices[0].permissions.as_deref()), ("/dev/b", Some("r")));
    assert_eq!(web.extra_hosts, ["h=1.2.3.4", "six=::1"]);
    assert_eq!(
        (web.gpus[0].count, web.cpu_quota.unwrap().0, web.cpu_rt_runtime.unwrap().0),
        (Some(-1), 25_000, 400_000)
    );
    assert_eq!((web.stop_grace_period.unwrap().0, web.mem_limit.unwrap().0), (90_000_000_000, 64 << 20));
    assert_eq!((web.labels["a"].as_str(), web.labels["c"].as_str()), ("b", ""));
    assert_eq!(web.environment["A"].as_deref(), Some("1"));
    assert_eq!((web.environment["B"].as_deref(), web.environment["NONE"].as_deref()), (Some("2"), None));
    assert_eq!(project.volumes["data"].name, "p_data");
    assert_eq!(project.networks["default"].name, "p_default");
}

#[test]
fn compose_supports_yaml_anchors_merge_keys_and_extensions() {
    let text = "x-base: &base {restart: always, tty: true}\nservices:\n  web:\n    <<: *base\n    tty: false\n    image: a\n    x-own: {b: 1}\n";
    let project = project(text);
    let web = &project.services["web"];
    assert_eq!((web.restart.as_deref(), web.tty), (Some("always"), Some(false)));
    assert!(project.to_yaml().unwrap().contains("x-base:\n  restart: always\n  tty: true\n"));
    let bomb: String = (1..40).map(|n| format!("x-{n}: &a{n} [*a{m}, *a{m}]\n", m = n - 1)).collect();
    assert!(refused(&format!("x-0: &a0 [a]\n{bomb}")).contains("more than"));
}

#[test]
fn compose_override_file_adds_replaces_and_resets_values() {
    let base = web("command: a b\nports: [\"80:80\", \"81:81\"]\nenvironment: {A: x, B: y, C: w}\nlabels: {a: b}\n\
                     dns: 1.1.1.1\nlogging: {driver: syslog, options: {tag: a}}\nvolumes: [\"/a:/x\"]\nexpose: [1]");
    let overlay = "services:\n  web:\n    command: [c]\n    ports: !override [\"90:90\"]\n    environment: [B=z, C]\n    labels: !reset null\n\
                 \x20   dns: [2.2.2.2]\n    logging: {driver: json-file}\n    volumes: [\"/b:/x\"]\n    expose: [1, 2]\n  db: {image: db}\n";
    let project = merged(&base, overlay);
    let web = &project.services["web"];
    assert_eq!(web.command.as_ref().unwrap(), &["c"]);
    assert_eq!(web.ports.iter().map(|port| port.target).collect::<Vec<_>>(), [90]);
    assert_eq!((web.environment["A"].as_deref(), web.environment["B"].as_deref()), (Some("x"), Some("z")));
    assert_eq!(web.environment["C"], None, "the caller's");
    assert!(web.labels.is_empty() && web.logging.as_ref().unwrap().options.is_empty());
    assert_eq!((web.dns.len(), web.expose.as_slice()), (2, ["1".to_owned(), "2".to_owned()].as_slice()));
    assert_eq!(web.volumes.iter().map(|mount| mount.source.as_deref()).collect::<Vec<_>>(), [Some("/b")]);
    assert!(project.services.contains_key("db"));
}

#[test]
fn compose_extends_resolves_within_and_across_files() {
    let files = [
        (
            "/p/compose.yaml",
            "services:\n  web:\n    extends: {service: base, file: sub/base.yaml}\n    environment: {B: 2}\n  app:\n    extends: web\n    tty: true\n",
        ),
        (
            "/p/sub/base.yaml",
            "services:\n  base:\n    extends: root\n    volumes: [\"./a:/a\"]\n    environment: {A: 1, B: 1}\n  root: {image: nginx}\n",
        ),
    ];
    let project = loaded(&files, |_| {}).unwrap().project;
    let app = &project.services["app"];
    assert_eq!((app.image.as_deref(), app.tty), (Some("nginx"), Some(true)));
    assert_eq!(app.volumes[0].source.as_deref(), Some("/p/sub/a"));
    assert_eq!((app.environment["A"].as_deref(), app.environment["B"].as_deref()), (Some("1"), Some("2")));
    assert!(refused("services:\n  a: {extends: b}\n  b: {extends: a}\n").contains("Circular reference"));
    assert!(refused("services:\n  a: {extends: b}\n").contains("service \"b\" not found"));
}

#[test]
fn compose_include_uses_directory_and_variables_of_included_project() {
    let files = [
        (
            "/p/compose.yaml",
            "include: [{path: [db/compose.yaml, db/more.yaml]}]\nservices:\n  web: {image: web, depends_on: [db]}\n",
        ),
        (
            "/p/db/compose.yaml",
            "services:\n  db:\n    image: \"db:${TAG}\"\n    volumes: [\"./data:/data\"]\nvolumes: {more: }\n",
        ),
        ("/p/db/more.yaml", "services:\n  db: {tty: true}\n"),
        ("/p/db/.env", "TAG=5\n"),
    ];
    let project = loaded(&files, |_| {}).unwrap().project;
    let db = &project.services["db"];
    assert_eq!((db.image.as_deref(), db.tty), (Some("db:5"), Some(true)));
    assert_eq!(db.volumes[0].source.as_deref(), Some("/p/db/data"));
    assert_eq!(
        (project.volumes["more"].name.as_str(), project.services_in_dependency_order()),
        ("p_more", vec!["db", "web"])
    );
    assert!(refused("include: [compose.yaml]\nservices: {}\n").contains("include cycle"));
}

#[test]
fn compose_includes_may_repeat_service_only_if_identical() {
    let included = "services:\n  log: {image: log}\n  db: {image: db, group_add: [a]}\n";
    let load_with = |extra_service: &str| {
        let text = format!("include: [a.yaml, b.yaml]\nservices:\n  web: {{image: web}}\n  {extra_service}\n");
        let all = "include: [a.yaml]\nservices: {}\n";
        loaded(&[("/p/compose.yaml", &text), ("/p/a.yaml", included), ("/p/b.yaml", all)], |_| {})
    };
    // An identical service, included twice and defined here again, counts once.
    let project = load_with("db: {group_add: [a], image: db}").unwrap().project;
    assert_eq!((project.services.len(), project.services["db"].group_add.len()), (3, 1));
    let other = [
        ("/p/compose.yaml", "include: [a.yaml, b.yaml]"),
        ("/p/a.yaml", included),
        ("/p/b.yaml", "services: {db: {}}"),
    ];
    let error = loaded(&other, |_| {}).unwrap_err();
    assert!(
        error.starts_with("/p/b.yaml:1: services.db: conflicts with what is included from /p/a.yaml:3: "),
        "{error}"
    );
}

#[test]
fn compose_env_file_forms_and_label_file_are_loaded() {
    let files = [
        (
            "/p/compose.yaml",
            web(
                "env_file:\n  - app.env\n  - {path: none.env, required: false}\n  - {path: raw.env, format: raw}\nenvironment: {B: own}\nlabel_file: app.env\nlabels: {X: own}",
            ),
        ),
        ("/p/app.env", "X=$A\nB=file\n".to_owned()),
        ("/p/raw.env", "Y='$A'\n".to_owned()),
        ("/p/.env", "A=0\nNAME=from-env\n".to_owned()),
    ];
    let files: Vec<(&str, &str)> = files.iter().map(|(path, text)| (*path, text.as_str())).collect();
    let project = loaded(&files, |_| {}).unwrap().project;
    let variables = &project.services["web"].environment;
    let value = |name: &str| variables.get(name).and_then(|value| value.as_deref());
    assert_eq!((value("X"), value("Y"), value("B")), (Some("1"), Some("'$A'"), Some("own")));
    let labels = &project.services["web"].labels;
    assert_eq!((labels["B"].as_str(), labels["X"].as_str()), ("file", "own"));
    let error = refused(&web("env_file: none.env"));
    assert_eq!(error, "/p/compose.yaml:4: open /p/none.env: no such file or directory");
}

#[test]
fn compose_profiles_select_enabled_services() {
    let text =
        "services:\n  web: {image: a}\n  debug: {image: b, profiles: [debug]}\n  test: {image: c, profiles: test}\n";
    let names = |profiles: &[&str], services: &[&str]| {
        let to_strings = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
        let loaded = loaded(&[("/p/compose.yaml", text)], |request| {
            (request.profiles, request.services) = (to_strings(profiles), to_strings(services));
        });
        loaded.unwrap().project.services.into_keys().collect::<Vec<_>>().join(" ")
    };
    assert_eq!(names(&[], &[]), "web");
    assert_eq!(names(&["debug"], &[]), "debug web");
    assert_eq!(names(&["*"], &[]), "debug test web");
    assert_eq!(names(&[], &["test"]), "test web");
    let files = [("/p/compose.yaml", text), ("/p/.env", "COMPOSE_PROFILES=debug, other\n")];
    let with_profiles =
        |profiles: &[String]| loaded(&files, |request| request.profiles = profiles.to_vec()).unwrap().project;
    assert!(with_profiles(&[]).services.contains_key("debug"), "the variable's");
    assert!(!with_profiles(&["test".to_owned()]).services.contains_key("debug"));
    let needy = "services:\n  web: {image: a, depends_on: [debug]}\n  debug: {image: b, profiles: [debug]}\n";
    assert!(refused(needy).contains("undefined service debug (its profile is not active)"));
    assert!(refused("services: {web: {image: a, depends_on: [traefik]}}").contains("remove the dependency"));
}

#[test]
fn compose_depends_on_sets_conditions_and_service_order() {
    let text = "services:\n  a:\n    image: a\n    depends_on:\n      b: {condition: service_healthy}\n      c: {condition: service_completed_successfully}\n      \
                none: {condition: service_started, required: false}\n  b: {image: b, links: [\"c:d\"]}\n  c: {image: c}\n";
    let project = project(text);
    assert_eq!(project.services_in_dependency_order(), ["c", "b", "a"]);
    let needed = &project.services["a"].depends_on;
    assert_eq!((needed["b"].condition, needed["c"].condition), (Condition::Healthy, Condition::Completed));
    assert_eq!(needed.len(), 2);
    assert_eq!(project.select_services(&["b".to_owned()], true).unwrap(), ["c", "b"]);
    assert_eq!(project.select_services(&["b".to_owned()], false).unwrap(), ["b"]);
    assert!(project.select_services(&["d".to_owned()], true).is_err());
    let error = refused(&web("depends_on: {web: {condition: ready}}"));
    assert!(error.contains("\"ready\" is not one of service_started"), "{error}");
}

#[test]
fn compose_restart_includes_dependents_that_use_links_or_set_restart_true() {
    let text = "services:\n  db: {image: a}\n  app: {image: a, depends_on: {db: {condition: service_started, restart: true}}}\n  \
                web: {image: a, links: [app]}\n  other: {image: a, depends_on: [db]}\n";
    let project = project(text);
    assert_eq!(project.with_restarted_dependents(&["db".to_owned()]), ["db", "app", "web"]);
    assert_eq!(project.with_restarted_dependents(&["other".to_owned()]), ["other"]);
    let error = refused(&web("models: [llm]"));
    assert!(error.starts_with("/p/compose.yaml:4: services.web.models: models are not supported"), "{error}");
}

#[test]
fn compose_secret_and_config_sources_are_resolved() {
    let text = "services: {}\nsecrets:\n  file: {file: ./s}\n  variable: {environment: A}\n  there: {external: true}\n  old: {external: {name: older}}\n  \
                none: {}\nconfigs:\n  inline: {content: \"a is ${A}\"}\n";
    let project = project(text);
    let source = |key: &str| project.secret_or_config_source("secrets", key, &project.secrets[key]);
    assert_eq!(source("file").unwrap(), Source::File("/p/s".into()));
    assert_eq!(source("variable").unwrap(), Source::Text("1".to_owned()));
    assert_eq!(source("there").unwrap(), Source::External);
    assert!(source("none").unwrap_err().to_string().starts_with("/p/compose.yaml:7: secrets.none"));
    let inline = project.secret_or_config_source("configs", "inline", &project.configs["inline"]).unwrap();
    assert_eq!(inline, Source::Text("a is 1".to_owned()));
    assert_eq!((project.secrets["there"].name.as_str(), project.secrets["old"].name.as_str()), ("there", "older"));
}

#[test]
fn compose_project_name_comes_from_request_env_file_or_directory() {
    assert_eq!(project("services: {}\n").name, "p");
    let text = "name: shop-${A}\nservices:\n  web: {image: \"${COMPOSE_PROJECT_NAME}\"}\n";
    let from_file = project(text);
    assert_eq!((from_file.name.as_str(), from_file.services["web"].image.as_deref()), ("shop-1", Some("shop-1")));
    let explicit = loaded(&[("/p/compose.yaml", text)], |request| request.name = Some("mine".to_owned())).unwrap();
    assert_eq!((explicit.project.name.as_str(), explicit.project.usual_name.as_str()), ("mine", "shop-1"));
    let files = [("/p/compose.yaml", text), ("/p/.env", "COMPOSE_PROJECT_NAME=other\n")];
    let stack = loaded(&files, |request| request.name = Some("mine".to_owned())).unwrap().project;
    assert_eq!((stack.name.as_str(), stack.usual_name.as_str()), ("mine", "other"));
    assert_eq!(crate::project::project_name_from_directory(Path::new("/srv/My Shop.2")), "myshop2");
}

#[test]
fn compose_config_output_reloads_as_same_project() {
    let text = web(
        "command: [\"\", a]\nports: [\"80:80\"]\nenvironment: {EMPTY: \"\", HASH: $$2y$$word}\ndepends_on: {db: {condition: service_started, required: false}}\n\
                    volumes: [\"data:/data\"]\ncpus: 0.5\ninit: false",
    );
    let first = project(&format!("{text}volumes: {{data: }}\nnetworks: {{default: {{internal: true}}}}\n"));
    let yaml = first.to_yaml().unwrap();
    let second = project(&yaml);
    assert_eq!(
        (&first.services, &first.networks, &first.volumes),
        (&second.services, &second.networks, &second.volumes),
        "{yaml}"
    );
    assert!(yaml.starts_with("name: p\nservices:\n  web:\n"), "{yaml}");
    let raw = loaded(&[("/p/compose.yaml", &web("user: $WHO$$"))], |request| request.is_raw = true).unwrap().project;
    assert!(raw.to_yaml().unwrap().contains("user: $WHO$$\n"));
}

#[test]
fn selected_compose_service_enables_dependencies_in_same_profile() {
    let text = "services:\n  job: {image: a, profiles: [tools], depends_on: [db]}\n  db: {image: a, profiles: [tools]}\n  \
                shell: {image: a, profiles: [tools]}\n";
    let project =
        loaded(&[("/p/compose.yaml", text)], |request| request.services = vec!["job".to_owned()]).unwrap().project;
    assert_eq!(project.services.keys().collect::<Vec<_>>(), ["db", "job"]);
}

#[test]
fn compose_reset_tags_and_relative_paths_are_scoped_to_the_extended_or_included_file() {
    let files = [
        ("/p/compose.yaml", &*format!("include: [sub/built.yaml]\n{}", web("ports: [\"1:1\"]\nenvironment: {K: v}"))),
        ("/p/more.yaml", "services:\n  web: {extends: {file: base.yaml, service: base}}\n"),
        ("/p/base.yaml", "services:\n  base: {ports: !override [\"80:80\"], environment: !reset {}}\n"),
        ("/p/sub/built.yaml", "services:\n  built: {build: {dockerfile: Other}}\n"),
    ];
    let services = loaded(&files, |_| {}).unwrap().project.services;
    assert_eq!((services["web"].ports.len(), services["web"].environment.len()), (2, 1));
    assert_eq!(services["built"].build.as_ref().unwrap().context.as_deref(), Some("/p/sub"));
}

#[test]
fn compose_override_replaces_secret_with_same_target() {
    let base = format!("{}secrets: {{s: {{file: s}}, t: {{file: t}}}}\n", web("secrets: [s]"));
    let project = merged(&base, &web("secrets: [{source: t, target: /run/secrets/s}]"));
    assert!(matches!(&project.services["web"].secrets[..], [only] if only.source == "t"));
}

/// Every key of the specification is accepted, and preserved when the project is printed.
#[test]
fn every_compose_spec_key_round_trips() {
    let extra_files = [("/p/base.yaml", "services:\n  base: {labels: {from: base}}\n"), ("/p/words.env", "WORD='a'\n")];
    let project = |text: &str| {
        let files = [&[("/p/compose.yaml", text)][..], &extra_files].concat();
        loaded(&files, |_| {}).unwrap().project
    };
    let first = project(include_str!("../../tests/every_key.yaml"));
    let second = project(&first.to_yaml().unwrap());
    assert_eq!(first.services, second.services);
    assert_eq!((&first.networks, &first.volumes), (&second.networks, &second.volumes));
    assert_eq!((&first.secrets, &first.configs), (&second.secrets, &second.configs));
}

/// A stack of 200 services loads quickly: each value is visited only a few times, regardless of the total.
#[test]
fn compose_file_with_200_services_loads() {
    let services: String =
        (0..200).map(|n| format!("  s{n}:\n    image: nginx\n    ports: [\"{}:80\"]\n", 8000 + n)).collect();
    assert_eq!(project(&format!("services:\n{services}")).services_in_dependency_order().len(), 200);
}

#[test]
fn yaml_flow_and_quoted_continuation_lines_allow_any_indentation() {
    for keys in [
        "command: [\n  \"a\",\n  \"b\"\n]",
        "command: [\na,\nb\n]",
        "command: \"a\nb\"",
        "command: \"\n  \\\"a\\\"\n  b\n\"",
        "command: ' ''a''\nb'",
    ] {
        assert_eq!(project(&web(keys)).services["web"].command.clone().unwrap(), ["a", "b"], "{keys}");
    }
    let error = refused(&web("command: [\n\"a\"\n]\nprivileged: maybe"));
    assert!(error.starts_with("/p/compose.yaml:7: services.web.privileged"), "{error}");
    for open in ["command: [\"a\"\nuser: b", "command: \"a\nuser: b"] {
        assert!(refused(&web(open)).contains(": yaml: "), "{open}");
    }
}

#[test]
fn compose_file_mode_accepts_decimal_and_octal() {
    let numbers = [("292", 0o444), ("365", 0o555), ("256", 0o400), ("420", 0o644), ("1023", 0o1777)];
    let octal = [("0365", 0o365), ("0o440", 0o440), ("400", 0o400), ("460", 0o460), ("755", 0o755), ("1777", 0o1777)];
    for (text, mode) in numbers.into_iter().chain(octal) {
        let keys = format!("configs: [{{source: page, mode: {text}}}]");
        let project = project(&format!("{}configs:\n  page: {{content: a}}\n", web(&keys)));
        assert_eq!(project.services["web"].configs[0].mode.unwrap().0, mode, "{text}");
    }
}

#[test]
fn compose_port_protocol_may_be_uppercase() {
    let project = project(&web("ports: [\"53:53/UDP\"]"));
    assert_eq!(project.services["web"].ports[0].protocol.as_deref(), Some("udp"));
}

#[test]
fn compose_long_syntax_ports_accept_ranges() {
    let ports = |list: &str| project(&web(&format!("ports: [{list}]"))).services["web"].ports.clone();
    let each = "{target: 80, published: 90, mode: host}, {target: 81, published: 91, mode: host}";
    assert_eq!(ports("{target: 80-81, published: 90-91, mode: host}"), ports(each));
    assert_eq!(ports("{target: 80-81}"), ports("{target: 80}, {target: 81}"));
    assert!(refused(&web("ports: [{target: 80-81, published: 90}]")).contains("port ranges differ in length"));
}
