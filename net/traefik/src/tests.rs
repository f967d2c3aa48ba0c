//! Tests from files and services to the report.

use proptest::prelude::*;

use crate::*;

const USER: &str = "ada:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=";
const FLAGS: &str = "--providers.swarm --entrypoints.web.address=:80 --entrypoints.tls.address=:443";
const ALLOW: &str = "http: {middlewares: {guard: {ipAllowList: {sourceRange: [10.0.0.0/8]}}}}";

fn split(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

fn options(text: &str) -> Options {
    text.split_whitespace()
        .map(|pair| pair.split_once('=').unwrap())
        .map(|(key, value)| (key.into(), value.into()))
        .collect()
}

fn traefik(flags: &str, files: &[(&str, &str)]) -> Service {
    let mounts = files.iter().map(|(path, text)| (path.to_string(), Mount::Content(text.as_bytes().into()))).collect();
    Service { name: "edge".into(), image: "traefik".into(), command: split(flags), mounts, ..Service::default() }
}

fn with_directory(files: &[(&str, &str)]) -> Service {
    traefik(&format!("{FLAGS} --providers.file.directory=/d/"), files)
}

fn guarded(name: &str, middleware: &str) -> Service {
    let labels = options(&format!(
        "traefik.http.routers.{name}.rule=Host(`{name}.internal`) traefik.http.routers.{name}.middlewares={middleware} \
         traefik.http.routers.{name}.entrypoints=web traefik.http.services.{name}.loadbalancer.server.port=80"
    ));
    Service { name: name.into(), labels, ..Service::default() }
}

fn host(path: &str) -> Result<Entry, String> {
    Ok(match path {
        "/host" => Entry::Directory(["a.yml".to_owned()].into()),
        "/host/a.yml" => Entry::File(ALLOW.into()),
        _ if path.starts_with("/loop") => Entry::Directory(["loop".to_owned()].into()),
        _ => Entry::Missing,
    })
}

const SOURCES: Sources<'static> =
    Sources { service: None, static_file: None, dynamic_paths: &[], named: &host, host: &host };

fn run(services: &[Service]) -> (Report, Configuration) {
    check(services, &SOURCES, &Configuration::default(), Default::default())
}

#[track_caller]
fn assert_reported(report: &Report, text: &str) {
    assert!(
        report.differences.iter().any(|it| format!("{}: {}", it.subject, it.message).contains(text)),
        "{text}: {report:#?}"
    );
}

#[test]
fn traefik_yaml_toml_flags_and_env_give_the_same_options() {
    let expected = options(
        "ping=true entrypoints.web.address=:80 entrypoints.web.http.middlewares=a,b entrypoints.web.http.tls.domains[0].main=A",
    );
    let yaml = "\u{feff}ping: {}\r\napi:\r\nx-a: &a {address: ':80'}\r\nx-b: &b {<<: *a}\r\n\
                entryPoints: {Web: {<<: [*b], http: {middlewares: [a, b], tls: {domains: [{main: A}]}}}}\r\n";
    let toml = "[ping]\r\n[entryPoints.web]\naddress = ':80'\nhttp.middlewares = ['a', 'b']\n\
                [[entryPoints.web.http.tls.domains]]\nmain = 'A'";
    let flags = "traefik --ping --entryPoints.web.address=:1 -entrypoints.web.address :80 --entrypoints.web.http.middlewares=a \
                 --entrypoints.web.http.middlewares=b --entrypoints.web.http.tls.domains[0].main=A";
    let environment = split(
        "TRAEFIK_PING=true TRAEFIK_PASSWORD=x TRAEFIK_ENTRYPOINTS_WEB_ADDRESS=:80 TRAEFIK_ENTRYPOINTS_WEB_HTTP_MIDDLEWARES=a,b \
         TRAEFIK_ENTRYPOINTS_WEB_HTTP_TLS_DOMAINS_0_MAIN=A",
    );
    for service in [
        // A file replaces the flags, and flags replace the variables.
        traefik("--api", &[("/etc/traefik/traefik.yml", yaml)]),
        traefik("--configFile=a/../t.toml", &[("/t.toml", toml), ("/traefik.yml", "api: {}")]),
        Service { environment: split("TRAEFIK_API=true"), ..traefik(flags, &[]) },
        Service { environment, ..traefik("", &[]) },
    ] {
        let (report, configuration) = run(&[service]);
        assert_eq!(configuration.static_options, expected, "{report:#?}");
    }
}

#[test]
fn traefik_flags_accept_an_empty_argument_only_at_the_end() {
    let parse = |command: [&str; 2]| arguments::parse_flags(&command.map(str::to_owned)).ok();
    assert_eq!([["--ping", ""], ["", "--ping"]].map(parse), [Some(options("ping=true")), None]);
}

#[test]
fn traefik_config_list_items_containing_commas_stay_separate() {
    assert_eq!(flat::parse("a.yml", "a: ['x{1,2}', y]\nb: []").unwrap(), options("a[0]=x{1,2} a[1]=y b="));
}

#[test]
fn traefik_check_reports_unreadable_configuration_by_name() {
    let mounted = |path: &str, mount| Service { mounts: [(path.to_owned(), mount)].into(), ..with_directory(&[]) };
    let file = |text: &str| with_directory(&[("/d/a.yml", text)]);
    let aliases = format!("a: &a {}\nb: [{}]", "x".repeat(100_000), "*a,".repeat(20));
    for (service, expected) in [
        (traefik("", &[]), "edge: its configuration is not in"),
        (traefik("sh -c start", &[]), "not a plain list of flags"),
        (traefik("--providers.swarm.exposedbydefault false", &[]), "not a plain list of flags"),
        (traefik("--configfile=/t.yml", &[]), "/t.yml: it does not exist"),
        (traefik("", &[("/traefik.yml", ALLOW)]), "no static option"),
        (with_directory(&[]), "/d/: it does not exist"),
        (mounted("/etc/traefik", Mount::Unreadable("a volume".into())), "/etc/traefik/traefik.toml: a volume"),
        (mounted("/d/more", Mount::Unreadable("a volume".into())), "/d/more: a volume"),
        (mounted("/d", Mount::Host("/elsewhere".into())), "/elsewhere, which is not on this machine"),
        (mounted("/d", Mount::Host("/loop".into())), "more than 1000"),
        (mounted("/d/a.yml", Mount::Content(b"# \xe9".into())), "/d/a.yml: it is not UTF-8 text"),
        (file(&" ".repeat(FILE_BYTES_MAX + 1)), "larger than 1 MiB"),
        (file(&aliases), "more than 1 MiB"),
        (file("# {{ env `A` }}\nhttp: '{{ env `A` }}'"), "/d/a.yml: line 2 is a Go template"),
        (file("http: ["), "invalid YAML"),
        (file("http: {middlewares: {a: {}, A: {}}}"), "only in case"),
        (file("http: {middlewares: {a.b: {}}}"), "contains a dot"),
        (with_directory(&[("/d/a.toml", "\na = b")]), "invalid TOML in line 2"),
        (with_directory(&[("/d/a.yml", ALLOW), ("/d/b.yml", ALLOW)]), "guard is also defined in /d/a.yml"),
    ] {
        let (report, _) = run(&[service]);
        assert_reported(&report, expected);
        assert!(report.is_incomplete && report.has_errors(), "{expected}");
    }
}

#[test]
fn one_of_several_traefik_services_must_be_chosen() {
    let services = [traefik(FLAGS, &[]), Service { name: "other".into(), ..traefik("--ping", &[]) }];
    assert_reported(&run(&services).0, "edge, other: several services");
    let sources = Sources { service: Some("other"), ..SOURCES };
    assert_eq!(
        check(&services, &sources, &Default::default(), Default::default()).1.static_options,
        options("ping=true")
    );
}

#[test]
fn traefik_check_finds_middlewares_and_users_files_through_mounts() {
    let users = format!("# admins\r\n{USER}\r\n\r\n");
    let toml = "[http.middlewares]\nlogin.basicAuth.usersFile = '/users'\nlost.basicAuth.usersFile = '/lost'";
    let mut edge = with_directory(&[("/d/deep/b.toml", toml), ("/d/README", "{{"), ("/users", &users)]);
    edge.mounts.insert("/d".into(), Mount::Host("/host".into()));
    let published = Service { is_on_ingress: true, ..guarded("b", "login@file") };
    let services = [edge, guarded("a", "guard@file"), published, guarded("c", "lost@file")];
    let (report, configuration) = run(&services);
    assert_eq!(configuration.dynamic_options["http.middlewares.login.basicauth.users"], USER);
    assert_eq!(Vec::from_iter(report.routes.iter().map(|route| route.served)), [true, true, false], "{report:#?}");
    assert_eq!(report.restarts, ["a"]);
    assert_reported(&report, "/lost: it does not exist");
    assert!(report.has_errors() && !run(&services[..3]).0.has_errors());
}

#[test]
fn route_check_replaces_stored_dynamic_traefik_config_only_when_new_files_are_given() {
    let (_, stored) = run(&[with_directory(&[("/d/a.yml", "http: {middlewares: {old: {compress: {}}}}")])]);
    assert!(check(&[], &SOURCES, &stored, Default::default()).1 == stored);
    let paths = split("/host");
    let (_, next) = check(&[], &Sources { dynamic_paths: &paths, ..SOURCES }, &stored, Default::default());
    assert_eq!(next.static_options, stored.static_options);
    assert_eq!(next.dynamic_options, options("http.middlewares.guard.ipallowlist.sourcerange=10.0.0.0/8"));
}

#[test]
fn traefik_check_rejects_unroutable_services_and_container_label_routers() {
    let app = guarded("a", "guard@file");
    let misplaced = Service { name: "b".into(), container_labels: app.labels.clone(), ..Service::default() };
    for (service, expected) in [(Service { is_unroutable: true, ..app }, "host and none"), (misplaced, "deploy.labels")]
    {
        let (report, _) = run(&[with_directory(&[("/d/a.yml", ALLOW)]), service]);
        assert_reported(&report, expected);
        assert!(report.has_errors() && report.routes.iter().all(|route| !route.served));
    }
}

#[test]
fn traefik_config_env_template_expands_from_traefik_service_environment() {
    let mut edge = with_directory(&[("/d/a.yml", &ALLOW.replace("10.0.0.0/8", "{{ env `LAN` }}"))]);
    edge.environment = split("LAN=10.1.0.0/16");
    assert_eq!(run(&[edge]).1.dynamic_options, options("http.middlewares.guard.ipallowlist.sourcerange=10.1.0.0/16"));
}

#[test]
fn labels_on_the_traefik_service_itself_get_a_warning() {
    let edge = Service { labels: options("traefik.http.middlewares.zip.compress=true"), ..traefik(FLAGS, &[]) };
    assert_reported(&run(&[edge]).0, "end with Traefik's service");
}

#[test]
fn unused_traefik_credentials_are_neither_stored_nor_reported() {
    let dynamic = format!(
        "tls: {{certificates: [{{keyFile: hunter2}}]}}\nhttp: {{middlewares: {{a: {{plugin: {{p: {{token: hunter2}}}}}}, \
         b: {{digestAuth: {{users: [hunter2]}}}}, c: {{basicAuth: {{users: ['{USER}']}}}}}}}}"
    );
    let mut edge = with_directory(&[("/d/a.yml", &dynamic)]);
    edge.command.extend(split(
        "--providers.redis.password=hunter2 --providers.swarm.password=hunter2 --metrics.influxdb2.token=hunter2 \
         --certificatesresolvers.r.acme.eab.hmacencoded=hunter2",
    ));
    let (report, configuration) = run(&[edge, guarded("a", "a@file")]);
    let text = format!("{report:?} {:?} {:?}", configuration.static_options, configuration.dynamic_options);
    assert!(text.contains(USER) && !text.contains("hunter2"), "{text}");
    assert!(!format!("{:?}", configuration.redacted().dynamic_options).contains(USER));
    assert_reported(&report, "tls.certificates is not imported");
}

#[test]
fn traefik_check_derives_flags_from_entrypoints_and_production_resolver() {
    let flags = "--entrypoints.a.address=:8000 --entrypoints.a.forwardedheaders.trustedips=10.0.0.0/8,::1 --ping.entrypoint=a \
                 --entrypoints.a.proxyprotocol.insecure --entrypoints.b.address=:443 \
                 --entrypoints.b.forwardedheaders.trustedips=0.0.0.0/0 --certificatesresolvers.a.acme.caserver=https://staging \
                 --certificatesresolvers.b.acme.email=a@b --certificatesresolvers.b.acme.dnschallenge.provider=other";
    let (report, _) = run(&[Service { ports: vec![(8000, 80)], ..traefik(flags, &[]) }]);
    let expected = "--proxy-trusted-from=10.0.0.0/8 --proxy-trusted-from=::1 --proxy-health-path=/ping --acme-email=a@b \
                    --acme-dns=DNS_SECRET";
    assert_eq!(report.flags, split(expected));
    for text in ["does not trust every client", "one ACME account", "lacks this DNS provider"] {
        assert_reported(&report, text);
    }
}

#[test]
fn traefik_v1_check_keeps_entrypoint_redirects_and_rejects_entrypoint_basic_auth() {
    let mut edge = traefik("--docker.swarmMode", &[("/traefik.toml", "defaultEntryPoints = ['http', 'https']")]);
    let entrypoints = ["Name:http Address::80 Redirect.EntryPoint:https", "Name:https Address::443 TLS"];
    edge.command.extend(entrypoints.map(|text| format!("--entryPoints={text}")));
    let app = Service {
        name: "a".into(),
        labels: options("traefik.port=80 traefik.frontend.rule=Host:a"),
        ..Service::default()
    };
    let (report, configuration) = run(&[edge.clone(), app.clone()]);
    assert_eq!(configuration.static_options["entrypoints.http.redirect.entrypoint"], "https");
    assert!(!report.has_errors() && report.restarts == ["a"], "{report:#?}");
    edge.command.last_mut().unwrap().push_str(" Auth.Basic.Users:a:b");
    let (report, _) = run(&[edge, app]);
    assert!(report.has_errors() && report.restarts.is_empty(), "{report:#?}");
}

proptest! {
    #[test]
    fn arbitrary_traefik_config_file_is_either_parsed_or_reported(text in "(http|tls|entrypoints|<<|: |[-\\[\\]{}.,=&*!'aé1 \n]){0,30}", toml: bool) {
        let path = if toml { "/traefik.toml" } else { "/traefik.yml" };
        let (report, configuration) = run(&[traefik("", &[(path, &text)])]);
        prop_assert_eq!(report.is_incomplete, configuration.static_options.is_empty());
    }
}

#[test]
fn traefik_check_reports_missing_provider_and_misplaced_section() {
    for flags in ["--ping", "--providers.swarm=false"] {
        assert_reported(&run(&[traefik(flags, &[])]).0, "Traefik reads no labels");
    }
    let file = format!("{ALLOW}\nrouters: {{admin: {{middlewares: [guard]}}}}");
    assert_reported(&run(&[with_directory(&[("/d/a.yml", &file)])]).0, "routers is not read");
}

#[test]
fn dns_01_is_suggested_only_for_the_domains_of_its_resolver() {
    let dns = "--certificatesresolvers.dns.acme.dnschallenge.provider=cloudflare";
    let app = |name: &str, host: &str, more: &str| {
        let router = format!("traefik.http.routers.{name}");
        let labels =
            format!("{router}.rule=Host(`{host}`) {more} traefik.http.services.{name}.loadbalancer.server.port=80");
        Service {
            name: name.into(),
            labels: options(&labels.replace("R.", &format!("{router}."))),
            ..Service::default()
        }
    };
    let apps = [
        app("a", "a.example.com", "R.tls.certresolver=dns R.tls.domains[0].main=*.example.com"),
        app("b", "shop.example.org", "R.tls.certresolver=dns"),
        app("c", "customer.example.net", "R.tls.certResolver=web"),
    ];
    let suggested = |resolvers: &str| {
        let flags = run(&[&[traefik(&format!("{FLAGS} {resolvers}"), &[])], &apps[..]].concat()).0.flags;
        Vec::from_iter(flags.iter().filter_map(|flag| Some(flag.strip_prefix("--acme-dns=")?.to_owned())))
    };
    assert_eq!(suggested(dns), ["DNS_SECRET"]);
    let both = format!("{dns} --certificatesresolvers.web.acme.httpchallenge.entrypoint=web");
    assert_eq!(suggested(&both), ["example.com=DNS_SECRET", "shop.example.org=DNS_SECRET"]);
}

#[test]
fn trusted_networks_that_mean_something_else_here_are_reported() {
    let flags = format!("{FLAGS} --entrypoints.web.forwardedheaders.trustedips=10.0.0.0/24,0.0.0.0/0");
    let (report, _) = run(&[Service { is_on_ingress: true, ..traefik(&flags, &[]) }]);
    assert_eq!(report.flags, ["--proxy-trusted-from=10.0.0.0/24"]);
    for expected in ["may be the ingress network", "every client could choose"] {
        assert!(report.differences.iter().any(|it| it.message.contains(expected)), "{report:#?}");
    }
}
