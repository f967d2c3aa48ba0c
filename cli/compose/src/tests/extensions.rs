//! Tests of `x-skep`: errors, merging, output, and agreement with the JSON Schema.

use serde_json::{Value, json};

use super::{loaded, merged, project, refused, web};

const SCHEMA: &str = include_str!("../../../../docs/reference/x-skep.schema.json");

#[test]
fn x_skep_errors_include_line_number_and_suggestion() {
    for (keys, expected) in [
        ("x-skep:\n  volume_afinity: true", "did you mean 'volume_affinity'?"),
        ("x-skep:\n  canary: 1", "did you mean 'update_canary'?"),
        ("x-skep:\n  x-other: 1", "use one of affinity, "),
        ("x-skep:\n  volume_on_drain: mvoe", "did you mean 'move'?"),
        ("x-skep:\n  stop_drain: -1s", "must not be negative"),
        ("x-skep:\n  cron: {overlap: forbid}", "missing field `schedule`"),
        ("x-skep:\n  routes: [{host: a, basic_aut: s}]", "'basic_aut' not allowed: did you mean 'basic-auth'?"),
        ("x-skep:\n  stop-drian: 1s", "unknown key 'stop-drian'"),
        ("x-skep:\n  stop-drain: -1s", "must not be negative"),
        ("x-skep: {stop_drain: 1s,\n  stop-drain: 1s}", "'stop-drain' is the same key as 'stop_drain' at line 4"),
        ("x-skep:\n  routes: [{basic-auth: a, basic_auth: b}]", "is the same key"),
        ("x-skep:\n  <<: {stop_drain: 1s, stop-drain: 2s}", "is the same key"),
        ("x-skep:\n  routes: [{host: a, basic-auth: $UNSET}]", "must not be empty"),
        ("x-skep:\n  routes: [{host: a, basic-auth: null}]", "must not be empty"),
        ("x-skep:\n  routes: [{host: a, allow: []}]", "must not be empty"),
        ("x-skep:\n  routes: [8080]", "HOST[/PATH]:PORT"),
        ("deploy:\n  x-skep: {single: true}", "directly below a service"),
        ("build:\n  secrets: [{source: s, x-skep: {type: env}}]", "not allowed here"),
        ("configs:\n  - {source: s, x-skep: {type: env}}", "always a file"),
        ("secrets:\n  - {source: s, uid: '1', x-skep: {type: env}}", "uid applies to files"),
    ] {
        let error = refused(&web(keys));
        assert!(error.starts_with("/p/compose.yaml:5: ") && error.contains(expected), "{error}");
    }
    for text in ["x-skep: {}", "networks: {a: {x-skep: {}}}", "secrets: {a: {x-skep: {}}}"] {
        assert!(refused(text).contains("not allowed here"), "{text}");
    }
}

#[test]
fn x_skep_supports_anchors_variables_extends_and_includes() {
    let main = "include: [base.yaml]
x-common: &common {update_canary: $A}
services:
  db:
    extends: web
    x-skep: {<<: *common, single: !reset null, affinity: [{service: web, weight: 2}]}
";
    let base = web("x-skep: {single: true, rebalance: true, affinity: web}");
    let project = loaded(&[("/p/compose.yaml", main), ("/p/base.yaml", &base)], |_| {}).unwrap().project;
    let db = &project.services["db"].extensions;
    assert_eq!(db.keys(), ["affinity", "rebalance", "update_canary"]);
    assert_eq!((db.update_canary, db.affinity.len(), db.affinity[0].weight), (Some(1), 1, Some(2)));
}

#[test]
fn x_skep_hyphen_and_underscore_keys_override_each_other() {
    for (old, new) in [("update_canary", "update-canary"), ("update-canary", "update_canary")] {
        let base = web(&format!("x-skep: {{{old}: 1}}"));
        let update = format!("x-skep: {{{new}: 2}}");
        let with_base =
            |main: &str| loaded(&[("/p/compose.yaml", main), ("/p/base.yaml", &base)], |_| {}).unwrap().project;
        let canary = |project: crate::Project| project.services["web"].extensions.update_canary;
        assert_eq!(canary(merged(&base, &web(&update))), Some(2));
        assert_eq!(canary(merged(&base, &web(&format!("x-skep: {{{new}: !reset null}}")))), None);
        for main in [
            web(&update) + "include: [base.yaml]",
            web(&format!("extends: {{file: base.yaml, service: web}}\n{update}")),
            web(&format!("x-skep: {{<<: {{{old}: 1}}, {new}: 2}}")),
            web(&format!("x-skep: {{<<: [{{{new}: 2}}, {{{old}: 1}}]}}")),
        ] {
            assert_eq!(canary(with_base(&main)), Some(2), "{main}");
        }
    }
}

#[test]
fn x_skep_key_normalization_leaves_user_defined_names_unchanged() {
    let text = "x-notes: {x-skep: {stop-drain: a}}
services:
  stop-drain: {image: a, labels: {stop-drain: a, stop_drain: b}}
  x-skep:
    image: a
    environment: {stop-drain: a}
    x-skep: {anti-affinity: stop-drain, routes: [{host: a, target: 80, request_header: 'max_body:stop-drain'}]}
";
    let printed = project(text).to_yaml().unwrap();
    for name in ["stop-drain", "stop_drain", "max_body"] {
        assert_eq!(printed.matches(name).count(), text.matches(name).count(), "{printed}");
    }
}

#[test]
fn compose_override_merges_single_backup_and_replaces_backup_list() {
    let file = |backup: &str| format!("volumes:\n  data:\n    x-skep:\n      backup: {backup}\n");
    let over = |above: &str| {
        merged(&file("{target: a, schedule: '@daily', pre_hook: old}"), &file(above)).volumes["data"]
            .extensions
            .backup
            .clone()
    };
    let backup = over("{pre_hook: new}").remove(0);
    assert_eq!(backup.target, "a");
    assert_eq!(backup.pre_hook.unwrap(), ["/bin/sh", "-c", "new"]);
    assert!(
        matches!(&over("[{target: b, schedule: '@daily'}]")[..], [only] if only.target == "b" && only.pre_hook.is_none())
    );
}

#[test]
fn compose_override_replaces_routes_by_host_and_path() {
    let below = web("x-skep: {routes: ['a:80', 'a/api:80,compress', 'host=b,\"header=X:y,host=a\",target=80']}");
    let over = |routes: &str| {
        let printed = merged(&below, &web(&format!("x-skep:\n  routes: {routes}"))).to_json().unwrap();
        serde_json::from_str::<Value>(&printed).unwrap()["services"]["web"]["x-skep"]["routes"].take()
    };
    assert_eq!(
        over("[{host: A, path: /api/, target: $A, allow: 10.0.0.0/8}, 'b:$A']"),
        json!(["a:80", {"host": "A", "path": "/api/", "target": 1, "allow": ["10.0.0.0/8"]}, "b:1"])
    );
    assert_eq!(over("!override ['c:80']"), json!(["c:80"]));
    assert_eq!(over("!reset []"), Value::Null);
}

#[test]
fn compose_route_with_header_error_page_and_buffer_options_converts_to_short_syntax() {
    let route =
        r#"{host: a, target: 80, buffer: true, error-page: 'http://b/{status}', error-status: 404, header: 'A:"b",c'}"#;
    let project = project(&web(&format!("x-skep: {{routes: [{route}]}}")));
    let expected = r#"a:80,"header=A:""b"",c",error-page=http://b/{status},error-status=404,buffer"#;
    let is_expected = |text: &str| text.parse::<skep_routes::RouteSpec>().unwrap().to_string() == expected;
    let routes = &project.services["web"].extensions.routes;
    assert!(matches!(&routes[..], [crate::extensions::Route::Short(text)] if is_expected(text)), "{routes:?}");
}

/// Values that a part of the schema accepts, and values that it rejects.
fn samples(root: &Value, schema: &Value) -> (Vec<Value>, Vec<Value>) {
    let list = |key: &str| schema[key].as_array().cloned().unwrap_or_default();
    match schema["$ref"].as_str() {
        Some("#/definitions/variable") => return (Vec::new(), Vec::new()),
        Some(path) => return samples(root, root.pointer(&path[1..]).unwrap()),
        None => {}
    }
    let (mut valid, mut invalid) = ([list("enum"), list("examples")].concat(), Vec::new());
    for alternative in list("anyOf") {
        let (accepted, rejected) = samples(root, &alternative);
        valid.extend(accepted);
        invalid.extend(rejected);
    }
    invalid.extend(schema.get("enum").or(schema.get("pattern")).map(|_| json!("nonsense")));
    invalid.extend(schema.get("minLength").map(|_| json!("")));
    for (bound, step) in [("minimum", -1), ("maximum", 1)] {
        valid.extend(schema.get(bound).cloned());
        invalid.extend(schema[bound].as_i64().map(|number| json!(number + step)));
    }
    match schema["type"].as_str() {
        Some("string") if valid.is_empty() => (vec![json!("web")], invalid),
        Some("boolean") => (vec![json!(true), json!(false)], vec![json!("nonsense")]),
        Some("array") => {
            let wrap = |items: Vec<Value>| items.into_iter().map(|item| json!([item])).collect::<Vec<_>>();
            let (accepted, rejected) = samples(root, &schema["items"]);
            (wrap(accepted), wrap(rejected))
        }
        Some("object") => {
            let mut minimal = json!({});
            for key in list("required").iter().filter_map(Value::as_str) {
                minimal[key] = samples(root, &schema["properties"][key]).0.remove(0);
                invalid.push(json!({}));
            }
            let with = |key: &str, value: Value| {
                let mut object = minimal.clone();
                object[key] = value;
                object
            };
            assert_eq!(schema["additionalProperties"], false);
            invalid.push(with("unknown", json!(1)));
            for (key, property) in schema["properties"].as_object().unwrap() {
                let (accepted, rejected) = samples(root, property);
                assert!(!accepted.is_empty() && !key.contains('-'), "{key}");
                if key.contains('_') {
                    let alias = &schema["patternProperties"][format!("^{}$", key.replace('_', "[-_]"))]["$ref"];
                    assert_eq!(alias.as_str().and_then(|path| root.pointer(&path[1..])), Some(property), "{key}");
                }
                valid.extend(accepted.into_iter().map(|value| with(key, value)));
                invalid.extend(rejected.into_iter().map(|value| with(key, value)));
            }
            (valid, invalid)
        }
        _ => (valid, invalid),
    }
}

fn with_hyphenated_keys(value: &Value) -> Value {
    match value {
        Value::Object(fields) => {
            fields.iter().map(|(key, value)| (key.replace('_', "-"), with_hyphenated_keys(value))).collect()
        }
        Value::Array(items) => items.iter().map(with_hyphenated_keys).collect(),
        _ => value.clone(),
    }
}

#[test]
fn x_skep_json_schema_matches_parser() {
    let root: Value = serde_json::from_str(SCHEMA).unwrap();
    let mut choices = Vec::new();
    for definition in root["definitions"].as_object().unwrap().values() {
        let Some(properties) = definition["properties"].as_object() else { continue };
        choices.push(Vec::from_iter(properties.keys().cloned()).join(", "));
        let enums = properties.values().filter_map(|property| property["anyOf"][0]["enum"].as_array());
        choices.extend(enums.map(|variants| Vec::from_iter(variants.iter().filter_map(Value::as_str)).join(", ")));
    }
    let service = &root["properties"]["services"]["additionalProperties"];
    let entry = |list: &str| &service["properties"][list]["items"];
    for (schema, template) in [
        (service, web("x-skep: VALUE")),
        (entry("ports"), web("ports: [{target: 80, x-skep: VALUE}]")),
        (entry("secrets"), web("secrets: [{source: s, x-skep: VALUE}]") + "secrets: {s: {content: a}}"),
        (entry("configs"), web("configs: [{source: s, x-skep: VALUE}]") + "configs: {s: {content: a}}"),
        (&root["properties"]["volumes"]["additionalProperties"], web("") + "volumes: {data: {x-skep: VALUE}}"),
    ] {
        let (valid, invalid) = samples(&root, &schema["properties"]["x-skep"]);
        assert!(!valid.is_empty() && !invalid.is_empty(), "{template}");
        for value in valid {
            let first = project(&template.replace("VALUE", &value.to_string()));
            let hyphenated = project(&template.replace("VALUE", &with_hyphenated_keys(&value).to_string()));
            assert_eq!((&first.services, &first.volumes), (&hyphenated.services, &hyphenated.volumes), "{value}");
            let printed = project(&first.to_yaml().unwrap());
            assert_eq!((first.services, first.volumes), (printed.services, printed.volumes), "{value}");
        }
        for value in invalid {
            refused(&template.replace("VALUE", &with_hyphenated_keys(&value).to_string()));
            // The parser lists the keys or words that it knows, so the schema can lack none.
            let error = refused(&template.replace("VALUE", &value.to_string()));
            let known = error.split_once("use one of ").map(|(_, known)| known.to_owned());
            assert!(known.is_none_or(|known| choices.contains(&known)), "{error}");
        }
    }
}
