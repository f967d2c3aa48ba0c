//! Files that Docker Compose accepts, values that must not change in silence, and inputs that must not take long.

use std::cell::Cell;

use super::*;
use crate::text::decode;

fn with(files: &[(&str, &str)]) -> Result<Loaded, String> {
    loaded(files, |_| {})
}

fn variable(loaded: &Loaded, name: &str) -> String {
    loaded.project.services["web"].environment[name].clone().unwrap()
}

#[test]
fn non_utf8_env_file_is_decoded_or_rejected_with_its_path() {
    let file = web("environment: {PW: '${PW:-default}'}");
    let password =
        |bytes: &[u8]| with(&[("/p/compose.yaml", &file), ("/p/.env", &decode(bytes))]).map(|it| variable(&it, "PW"));
    assert_eq!(password(b"# f\xfcr\r\nPW=secret # \xfc\r\n").unwrap(), "secret");
    assert!(format!("{:?}", password(b"PW=secret\rUSER=me\r")).contains("CR line endings"));
    let utf16: Vec<u8> = "\u{feff}PW=s\u{fc}\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(password(&utf16).unwrap(), "s\u{fc}");
    for bad in [&b"\nPW=s\xfc"[..], b"\nP\0W\0=\0s\0"] {
        assert_eq!(password(bad).unwrap_err(), "/p/.env:2: it is not UTF-8 text: save it as UTF-8");
    }
    assert!(refused(&decode(b"services: {web: {image: \xfc}}")).contains("not UTF-8"));
}

#[test]
fn missing_env_file_is_skipped_but_permission_error_fails() {
    let complete =
        |kind: io::ErrorKind| crate::load_env_files(&mut Environment::new(), "/p".as_ref(), &[], &|_| Err(kind.into()));
    assert!(complete(io::ErrorKind::NotFound).is_ok() && complete(io::ErrorKind::IsADirectory).is_ok());
    assert!(complete(io::ErrorKind::PermissionDenied).unwrap_err().to_string().starts_with("open /p/.env"));
}

#[test]
fn env_file_interpolates_earlier_files_and_service_env_and_warns_if_unset() {
    let file = web("env_file: [a.env, b.env]\nenvironment: {PORT: 5}");
    let read = |b| with(&[("/p/compose.yaml", &file), ("/p/a.env", "HOST=db"), ("/p/b.env", b)]);
    let chained = read("URL=pg://${HOST}:$PORT/$A").unwrap();
    assert_eq!((variable(&chained, "URL"), chained.warnings), ("pg://db:5/1".to_owned(), vec![]));
    let warning = read("\nPW=ab$cd12").unwrap().warnings[0].to_string();
    assert!(warning.starts_with("/p/b.env:2: the value of PW refers") && !warning.contains("cd12"), "{warning}");
    assert!(read(r#"PW="pa"ss"word""#).unwrap_err().contains("after its closing quote"));
}

#[test]
fn compose_loader_accepts_unusual_syntax_that_docker_compose_accepts() {
    let text = web(
        "user: \"root\"# note\ncommand: [cat, -]\nhealthcheck: {test: x, interval: 1d1h}\nlabels: {&k a: b}\nsysctls: {*k : c}",
    );
    let project = merged(&format!("name: My App\n{text}---\n"), "# nothing\n");
    let service = &project.services["web"];
    assert_eq!((project.name.as_str(), service.user.as_deref()), ("myapp", Some("root")));
    assert_eq!(service.command.clone().unwrap(), ["cat", "-"]);
    assert_eq!(service.healthcheck.as_ref().unwrap().interval.unwrap().0, 25 * 3_600_000_000_000);
    assert_eq!(service.sysctls["a"], "c");
    assert!(refused("# nothing").contains("empty compose file"));

    assert!(refused(&web("volumes: ['/a:/a:roz']")).contains("unknown option \"roz\""));
    let private = with(&[(
        "/p/compose.yaml",
        "services: {web: {image: a, volumes: ['a:/a:Z', 'a:/b:z', '/c:/c:Z']}}\nvolumes: {a: {}}",
    )])
    .unwrap();
    assert_eq!(private.warnings.len(), 1);
    assert!(private.warnings[0].message.starts_with("volume a:/a:Z: \"Z\" is ignored"));
    let volumes = &merged(&web("volumes: ['/one:/data/']"), &web("volumes: ['/two:/data']")).services["web"].volumes;
    assert_eq!(volumes.iter().map(|it| it.source.as_deref()).collect::<Vec<_>>(), [Some("/two")]);
}

#[test]
fn included_compose_service_can_be_overridden_and_extended() {
    let main_file = "include: [a.yaml]\nservices: {db: {user: me}, web: {extends: log}}";
    let project =
        with(&[("/p/compose.yaml", main_file), ("/p/a.yaml", "services: {db: {image: db}, log: {image: log}}")])
            .unwrap()
            .project;
    let (db, web) = (&project.services["db"], &project.services["web"]);
    assert_eq!([&db.image, &db.user, &web.image].map(Option::as_deref), [Some("db"), Some("me"), Some("log")]);
}

#[test]
fn compose_errors_suggest_corrections() {
    for (text, expected) in [
        (web("enviroment: {}"), "did you mean 'environment'?"),
        ("web: {image: a}".to_owned(), "belongs below `services:`"),
        (
            web("deploy: {update_config: {order: start_first}}"),
            "order: \"start_first\" is not one of start-first, stop-first",
        ),
        (web("ports: [{target: 1, mode: hots}]"), "ports.mode: \"hots\" is not one of"),
        ("services:\n\u{a0}\u{a0}web:\n    image: a: b".to_owned(), ":2: yaml: the line is indented with no-break"),
    ] {
        assert!(refused(&text).contains(expected), "{}", refused(&text));
    }
    let cycle = with(&[
        ("/p/compose.yaml", "include: [a.yaml]"),
        ("/p/a.yaml", "include: [b.yaml]"),
        ("/p/b.yaml", "include: [a.yaml]"),
    ]);
    assert!(cycle.unwrap_err().ends_with("/p/a.yaml -> /p/b.yaml -> /p/a.yaml"));
}

#[test]
fn compose_alias_and_variable_expansion_is_limited_to_64_mib() {
    let aliases = |name: &str| vec![format!("*{name}"); 100].join(",");
    let text = format!("x-a: &a {}\nx-b: &b [{}]\nx-c: [{}]", "x".repeat(10_000), aliases("a"), aliases("b"));
    assert!(refused(&text).contains("more than 64 MiB"));
    let doubling: String = (0..40).map(|n| format!("V{}=x$V{n}$V{n}\n", n + 1)).collect();
    assert!(with(&[("/p/compose.yaml", &web("")), ("/p/.env", &doubling)]).unwrap_err().contains("more than 64 MiB"));
}

#[test]
fn included_or_extended_compose_file_is_read_once() {
    let reads = Cell::new(0);
    let read = |path: &Path| {
        let stem = path.file_stem().unwrap().to_str().unwrap();
        reads.set(reads.get() + usize::from(stem != ".env"));
        Ok(match stem.parse::<usize>() {
            Ok(24) => (0..1000).fold("services:\n  e1000: {image: a}\n".to_owned(), |text, n| {
                format!("{text}  e{n}: {{extends: {{file: base.yaml, service: b{n}}}}}\n")
            }),
            Ok(n) => format!("include: [{0}.yaml, {0}.yaml]", n + 1),
            _ if stem == "base" => (0..1000).fold("services:\n  b1000: {image: b}\n".to_owned(), |text, n| {
                format!("{text}  b{n}: {{extends: b{}}}\n", n + 1)
            }),
            _ => String::new(),
        })
    };
    let request = Request {
        files: vec!["/p/0.yaml".into()],
        directory: "/p".into(),
        name: Some("p".to_owned()),
        environment: Environment::new(),
        env_files: Vec::new(),
        profiles: Vec::new(),
        services: Vec::new(),
        is_raw: false,
        read: &read,
    };
    assert_eq!(load(&request).unwrap().project.services["e0"].image.as_deref(), Some("b"));
    assert_eq!(reads.get(), 26);
}
