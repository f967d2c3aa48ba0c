//! Tests that templates give the same output as in Docker's client.
#![allow(clippy::unwrap_used)]

use super::*;
use serde_json::json;

fn render(template: &str, data: &Value) -> Result<String, String> {
    compile(template, Data::Object)?.render(data)
}

fn check(template: &str, data: &Value, expected: &str) {
    assert_eq!(render(template, data).unwrap(), expected, "{template}");
}

fn refused(template: &str, data: &Value, expected: &str) {
    assert_eq!(render(template, data).unwrap_err(), format!("template parsing error: {expected}"), "{template}");
}

fn container() -> Value {
    json!({
        "State": {"Status": "running", "Pid": 42, "Running": true},
        "Args": ["a", "b"],
        "Config": {"Labels": {"x.y": "1", "a": "z"}, "Cmd": ["sleep", "1000"], "Entrypoint": null},
        "NetworkSettings": {"Networks": {"web": {"IPAddress": "10.0.0.2"}, "bridge": {"IPAddress": "172.17.0.2"}}},
        "Ports": {"80/tcp": [{"HostPort": "8080"}]},
        "Empty": null,
        "None": [],
    })
}

#[test]
fn common_format_templates_render_correctly() {
    let data = container();
    check("{{.State.Status}} {{.State.Pid}}", &data, "running 42");
    check("{{json .Args}}", &data, "[\"a\",\"b\"]");
    check("{{json .State.Running}}", &data, "true");
    check("{{join .Args \",\"}}", &data, "a,b");
    check("{{index .Config.Labels \"x.y\"}}", &data, "1");
    check("{{range .NetworkSettings.Networks}}{{.IPAddress}} {{end}}", &data, "172.17.0.2 10.0.0.2 ");
    check("{{range $k, $v := .NetworkSettings.Networks}}{{$k}}={{$v.IPAddress}} {{end}}", &data, {
        "bridge=172.17.0.2 web=10.0.0.2 "
    });
    check("{{(index (index .Ports \"80/tcp\") 0).HostPort}}", &data, "8080");
    check("{{upper .State.Status}}{{\"\\t\"}}{{title .State.Status}}", &data, "RUNNING\tRunning");
    check("{{if .State.Running}}up{{else}}down{{end}}", &data, "up");
    check("{{pad .State.Status 1 2}}|", &data, " running  |");
    check("{{truncate .State.Status 3}}", &data, "run");
    check("{{.State.Status}}\\t{{len .Args}}", &data, "running\t2");
    check("{{with .State}}{{.Pid}} {{$.State.Status}}{{end}}", &data, "42 running");
    check("{{range .None}}x{{else}}none{{end}}{{range .Args}}{{.}}{{else}}none{{end}}", &data, "noneab");
    check("{{define \"t\"}}<{{.Pid}}>{{end}}{{template \"t\" .State}}", &data, "<42>");
}

#[test]
fn template_prints_values_like_go() {
    let data =
        json!({"m": {"k": null, "a": {"z": ["a", "b"]}}, "l": [[1, true], "x"], "f": 1.5, "n": null, "u": u64::MAX});
    check("{{.m}} {{.l}} {{.f}} {{.u}}", &data, "map[a:map[z:[a b]] k:<nil>] [[1 true] x] 1.5 18446744073709551615");
    check("{{.n}} {{json .n}}", &data, "<nil> null");
    check("{{.Tmpfs}} {{json .Tmpfs}}", &data, "map[] null");
    check("{{.Config.Cmd}} {{.Config.Entrypoint}} {{json .Config.Entrypoint}}", &container(), "[sleep 1000] [] null");
}

#[test]
fn template_with_missing_field_is_rejected() {
    let data = container();
    refused("{{.Foo}}", &data, "template: :1:2: executing \"\" at <.Foo>: map has no entry for key \"Foo\"");
    refused(
        "{{.State.Foo}}",
        &data,
        "template: :1:8: executing \"\" at <.State.Foo>: map has no entry for key \"Foo\"",
    );
    refused("a\n {{$.Foo}}", &data, "template: :2:4: executing \"\" at <$.Foo>: map has no entry for key \"Foo\"");
    refused("{{json .Foo}}", &data, "template: :1:7: executing \"\" at <.Foo>: map has no entry for key \"Foo\"");
    refused(
        "{{.State.Pid.Foo}}",
        &data,
        "template: :1:8: executing \"\" at <.State.Pid.Foo>: can't evaluate field Foo in type int",
    );
    refused(
        "{{.State.Pid 1}}",
        &data,
        "template: :1:8: executing \"\" at <.State.Pid>: Pid is not a method but has arguments",
    );
    refused(
        "{{.Empty.Foo}}",
        &data,
        "template: :1:8: executing \"\" at <.Empty.Foo>: nil pointer evaluating interface {}.Foo",
    );
}

#[test]
fn template_treats_fields_omitted_by_docker_as_zero_values() {
    let data = container();
    check("{{if .State.Health}}yes{{else}}no{{end}}", &data, "no");
    check("{{with .State.Foo}}{{.}}{{else}}no{{end}}", &data, "no");
    check("{{if and .State.Health (eq .State.Health.Status \"healthy\")}}yes{{else}}no{{end}}", &data, "no");
    check("{{.State.Health}} {{json .Config.Healthcheck}}", &data, "<nil> null");
    check("[{{.NodeID}}] {{.Env}} {{json .Env}} {{len .Env}} {{.Slot}}", &data, "[] [] null 0 0");
    check("{{range .Mounts}}{{.Name}}{{end}}{{range .Env}}x{{end}}|", &json!({"Mounts": [{"Destination": "/x"}]}), "|");
    check("{{.Config.Labels.foo}} [{{index .Config.Labels \"foo\"}}]", &data, "<no value> []");
    assert!(render("{{.State.Health.Status}}", &data).is_err());
    assert!(render("{{.NetworkSettings.Networks.foo.IPAddress}}", &data).is_err());
    check("{{.APIVersion}}", &json!({"ApiVersion": "1"}), "1");
}

#[test]
fn template_functions_behave_like_go() {
    let data = json!({"a": "x\"y", "n": 5, "l": [1, 2]});
    check("{{printf \"%q\" .a}}", &data, "\"x\\\"y\"");
    check("{{printf \"%5s|%-5s|%05d|%x\" \"ab\" \"cd\" .n 255}}", &data, "   ab|cd   |00005|ff");
    check("{{printf \"%v %v\" .l true}}", &data, "[1 2] true");
    check("{{$x := 5}}{{$x = 6}}{{$x}}", &data, "6");
    check("{{$x := 5}}{{if true}}{{$x = .n}}{{end}}{{$x}}", &data, "5");
    check("{{print \"a\" 1 2 \"b\"}}|{{println .n}}", &data, "a1 2b|5\n");
    check("{{eq .n 5}} {{eq .n 4 5}} {{ne .n 5}} {{lt .n 6}} {{le .n 5}} {{gt .n 5}} {{ge .n 5}}", &data, {
        "true true false true true false true"
    });
    check("{{and 1 0}} {{or 0 2}} {{not 0}}", &data, "0 2 true");
    check("{{html \"<a>\"}} {{\"A\" | lower | printf \"%s!\"}}", &data, "&lt;a&gt; a!");
    check("{{split \"a,b\" \",\"}} {{len (split \"abc\" \"\")}}", &data, "[a b] 3");
    check("{{range $i, $e := .l}}{{if $i}},{{end}}{{$e}}{{end}}", &data, "1,2");
    refused("{{index .l 5}}", &data, "template: error calling index: index out of range: 5");
    assert!(render("{{pad .a 99999999999999 1}}", &data).is_err());
}

#[test]
fn format_template_for_table_rows_supports_the_label_method() {
    let row = json!({"Name": "web", "Label": {"k": "v"}});
    let render = |text: &str| compile(text, Data::Row).unwrap().render_row(&row);
    assert_eq!(render("{{.Label \"k\"}}[{{.Label \"none\"}}]").unwrap(), "v[]");
    assert_eq!(render("{{json .}}").unwrap(), "{\"Name\":\"web\"}");
    assert_eq!(render("{{\"k\" | .Label}}{{if eq (.Label \"k\") \"v\"}}!{{end}}").unwrap(), "v!");
    assert!(render("{{.Label}}").unwrap_err().ends_with("wrong number of args for Label: want 1 got 0"));
    assert_eq!(
        render("{{.Foo}}").unwrap_err(),
        "template parsing error: template: :1:2: executing \"\" at <.Foo>: can't evaluate field Foo in type interface {}"
    );
}

#[test]
fn template_functions_leave_table_headers_unchanged() {
    let render = |text: &str| compile(text, Data::Headers).unwrap().render_headers(&json!({"Name": "NAME"}));
    assert_eq!(render("{{lower .Name}} {{.Label \"com.docker.my-key\"}} {{.Foo}}").unwrap(), "NAME my key <no value>");
    assert_eq!(render("{{join (split .Name \"A\") \"x\"}} {{json .Name}}").unwrap(), "NAME NAME");
}

#[test]
fn template_syntax_errors_and_unknown_functions_are_reported() {
    assert!(compile("{{.A", Data::Object).is_err());
    refused("{{nofunction .A}}", &json!({}), "template: :1: function \"nofunction\" not defined");
}

#[test]
fn template_printf_decodes_config_data_as_bytes() {
    let config = json!({"Spec": {"Name": "conf", "Data": "YT0xCg=="}});
    check("{{printf \"%s %s\" .Spec.Name .Spec.Data}}", &config, "conf a=1\n");
    check("{{json .Spec.Data}} {{printf \"%s\" (json .Spec.Data)}}", &config, "\"YT0xCg==\" \"YT0xCg==\"");
    assert!(render("{{printf \"%s\" .Spec.Data}}", &json!({"Spec": {"Data": "/w=="}})).is_err());
}

#[test]
fn template_accepts_go_and_json_spelling_of_id_field() {
    check("{{.ID}} {{.Id}} {{truncate .ID 2}}", &json!({"Id": "abc"}), "abc abc ab");
    assert!(render("{{.ID}}", &json!({"Name": "data"})).is_err());
}

#[test]
fn template_renders_same_output_with_and_without_resource_limits() {
    for text in [
        r#"a {{printf "%03d %s %v" .State.Pid "x" .Empty | upper}} {{join .Args ","}} {{"b" | printf "%[1]s%[1]s"}}"#,
        r#"{{range $at, $word := .Args}}{{if eq $at 0}}{{continue}}{{else if $word}}{{$word}}{{end}}{{end}}"#,
        r#"{{define "a"}}<{{.}}>{{end}}{{$pid := (.State).Pid}}{{template "a" $pid}}{{or 1 (index .Args 9)}}{{.Empty}}"#,
        r#"{{$all := split (printf "%999d" 1) ""}}{{range 100}}{{index $all .}}{{len $all}}{{end}}"#,
    ] {
        check(text, &container(), &compile_verbatim(text).unwrap().render(&container()).unwrap());
    }
}

#[test]
fn template_over_its_cost_budget_is_rejected() {
    let forks = r#"{{define "a"}}{{if .}}{{template "a" slice . 1}}{{template "a" slice . 1}}{{end}}{{end}}"#;
    for text in [
        "{{range 1000000000}}{{end}}".to_owned(),
        "{{range 100}}".to_owned() + &"a".repeat(20_000) + "{{end}}",
        forks.to_owned() + r#"{{template "a" "aaaaaaaaaaaaaaaa"}}"#,
        r#"{{$a := "a"}}{{range 24}}{{$a = print $a $a}}{{end}}"#.to_owned(),
        r#"{{$a := printf "%9999d" 0}}{{join (split $a "") $a}}"#.to_owned(),
        r#"{{printf ""#.to_owned() + &"%65000[1]d".repeat(100) + r#"" 0}}"#,
        "{{if 0}}".to_owned() + &"{{else if 0}}".repeat(50_000) + "{{end}}",
    ] {
        let error = compile_verbatim(&text).and_then(|template| template.render(&container())).err();
        assert!(error.is_some_and(|message| message.contains("more than")), "{text:.80}");
    }
}

#[test]
fn template_fields_have_the_names_and_types_of_docker_structs() {
    let data = json!({
        "Config": {"Healthcheck": {"Test": ["NONE"], "Interval": 90_000_000_000_i64}, "Labels": {"Id": "b", "x": "a"}},
        "HostConfig": {"Dns": null, "DnsSearch": ["a"], "CpuShares": 0, "NanoCpus": 5},
        "RestartPolicy": {"Delay": 5_000_000_000_i64},
        "Other": {"Timeout": 7},
    });
    check("{{.Config.Healthcheck.Interval}} {{.Config.Healthcheck.Timeout}}", &data, "1m30s 0s");
    check("{{with .Config.Healthcheck}}{{.Interval}} {{json .Interval}}{{end}}", &data, "1m30s 90000000000");
    check("{{if .Config.Healthcheck.Timeout}}set{{end}}{{gt .Config.Healthcheck.Interval 1}}", &data, "true");
    check("{{.RestartPolicy.Delay}} {{.RestartPolicy.Window}} {{.Other.Timeout}}", &data, "5s <nil> 7");
    check("{{with .HostConfig}}{{.DNS}} {{.DNSSearch}} {{.CPUShares}} {{.NanoCPUs}}{{end}}", &data, "[] [a] 0 5");
    check("{{.Config.ExposedPorts}} {{.Config.Shell}} {{.Config.NetworkDisabled}}", &data, "map[] [] false");
    check("{{.Config.Labels.ID}} {{join .Config.Labels \",\"}}", &data, "<no value> a,b");
}
