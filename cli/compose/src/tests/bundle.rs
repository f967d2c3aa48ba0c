//! Tests of bundles, and of the values that must outlive the file that they came from.

use super::loaded;
use crate::bundle::check_bind_sources;
use crate::{Bundle, Loaded, Source};

const FILES: [(&str, &str); 4] = [
    (
        "/p/compose.yaml",
        "version: '3'\ninclude: [db/compose.yaml]\nservices:\n  web: {image: a, env_file: a.env, label_file: a.env, environment: [A]}\n  \
         tool: {image: a, profiles: [on]}\n  off: {image: a, profiles: [off], env_file: missing}\nsecrets: {key: {file: key}}",
    ),
    ("/p/a.env", "PRICE='$5'"),
    (
        "/p/db/compose.yaml",
        "services: {db: {image: a, environment: [SEC, A]}}\nsecrets: {x: {environment: SEC}}\nconfigs: {x: {environment: SEC}}",
    ),
    ("/p/db/.env", "SEC=inner\nA=hidden\nUNUSED=private"),
];

fn pack(local: &Loaded) -> String {
    serde_json::to_string(&Bundle::new(local, &|_| Ok(vec![0, 255])).unwrap()).unwrap()
}

fn unpack(text: &str) -> crate::Result<Loaded> {
    serde_json::from_str::<Bundle>(text).unwrap().unpack()
}

#[test]
fn included_compose_file_resolves_secrets_and_env_from_its_variables() {
    let project = loaded(&FILES, |_| {}).unwrap().project;
    for (kind, blobs) in [("secrets", &project.secrets), ("configs", &project.configs)] {
        assert_eq!(project.secret_or_config_source(kind, "x", &blobs["x"]), Ok(Source::Text("inner".to_owned())));
    }
    assert_eq!(
        ["SEC", "A"].map(|name| project.services["db"].environment[name].as_deref()),
        [Some("inner"), Some("1")]
    );

    let files = [&FILES[..], &[("/p/more.yaml", "secrets: {x: {environment: A}}")]].concat();
    let project = loaded(&files, |_| {}).unwrap().project;
    assert_eq!(
        project.secret_or_config_source("secrets", "x", &project.secrets["x"]),
        Ok(Source::Text("1".to_owned()))
    );
}

#[test]
fn compose_project_packed_for_remote_deploy_round_trips_without_unused_variables() {
    let local = loaded(&FILES, |request| {
        request.profiles = vec!["on".to_owned()];
        request.environment.insert("TOKEN".to_owned(), "private".to_owned());
    })
    .unwrap();
    let text = pack(&local);
    assert!(!text.contains("private"), "{text}");
    let Loaded { project, warnings } = unpack(&text).unwrap();
    assert_eq!((&project.services, &project.inactive), (&local.project.services, &local.project.inactive));
    assert_eq!(warnings, local.warnings);
    assert_eq!(project.place(&["configs", "x"]).unwrap().to_string(), "/p/db/compose.yaml:3");
    assert_eq!(project.bundled_content("secrets", "key").unwrap(), [0, 255]);
    assert_eq!(project.bundled_content("secrets", "x").unwrap(), b"inner");
}

#[test]
fn compose_bundle_with_unknown_key_or_missing_content_returns_error() {
    let text = pack(&loaded(&FILES, |_| {}).unwrap());
    let error = unpack(&text.replace("label_file", "novelty")).unwrap_err().to_string();
    assert!(error.starts_with("/p/compose.yaml:4: services.web: additional properties 'novelty'"), "{error}");
    assert!(unpack(&text.replace("[0,", "[9,")).is_err());
    // The receiver must not read its own file of that name.
    let project = unpack(&text.replace("secrets.key", "secrets.other")).unwrap().project;
    assert!(project.secret_or_config_source("secrets", "key", &project.secrets["key"]).is_err());
}

#[test]
fn remote_stack_deploy_rejects_or_warns_about_bind_mounts_of_client_paths() {
    let check = |mount: &str, above: &str| {
        let text = format!(
            "services:\n  base: {{image: a, profiles: [off], volumes: ['{mount}:/data']}}\n  \
             web: {{extends: base, profiles: !reset []}}\nvolumes: {{near: {{driver_opts: {{o: bind, device: ./data}}}}, plain: }}"
        );
        let mut local = loaded(&[("/p/compose.yaml", &text), ("/p/more.yaml", above)], |_| {}).unwrap();
        check_bind_sources(&mut local).map(|()| local.warnings.len())
    };
    for source in ["./data", "../data", "~/data", "near"] {
        assert!(check(source, "").unwrap_err().to_string().contains("not copied to the nodes"), "{source}");
    }
    for (source, warnings) in [("$HOME/data", 1), ("/p/data", 1), ("/srv/data", 0), ("plain", 0)] {
        assert_eq!(check(source, ""), Ok(warnings), "{source}");
    }
    assert_eq!(check("./data", "services: {web: {volumes: ['/srv/data:/data']}}"), Ok(0));
}
