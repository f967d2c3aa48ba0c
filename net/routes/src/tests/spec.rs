//! The syntax of `--route`, and paths.

use serde_json::json;

use super::{assert_mentions, routes, service};
use crate::{Route, RouteSpec, compile_regex, normalize_path, route_name};

#[test]
fn routes_have_a_canonical_form() {
    for (text, canonical) in [
        ("Bücher.Example.//ä/:080", "xn--bcher-kva.example/%C3%A4:80"),
        ("compress, target=80, path=/, host=a.com,sticky=false,protocol=http", "a.com:80,compress"),
        ("[0::1]/a=b:c:80,allow=10.1.2.3/8,allow=::1", "[::1]/a=b:c:80,allow=10.0.0.0/8,allow=::1/128"),
        ("a.com,permanent=true,redirect=https://b.com", "host=a.com,redirect=https://b.com,permanent"),
        (r#"a:1,header="A: b, c",header=ETag:"x""#, r#"a:1,"header=A:b, c","header=ETag:""x""""#),
        ("*.a.com:80,tls=acme", "*.a.com:80,tls=acme"),
        ("a:80,buffer=true,target-verify,target-ca=c,protocol=HTTPS", "a:80,protocol=https,target-ca=c,buffer"),
        ("*.localhost:80,https-redirect=false", "*.localhost:80,https-redirect=false"),
    ] {
        let spec: RouteSpec = text.parse().unwrap();
        assert_eq!(spec.to_string(), canonical);
        assert_eq!(route_name(text), Ok(spec.name()));
        assert_eq!(route_name(&spec.name()), Ok(spec.name()));
        assert_eq!(canonical.parse(), Ok(spec));
    }
}

#[test]
fn invalid_routes_are_refused_with_the_remedy() {
    for (text, reason) in [
        ("", "empty"),
        ("a.com", "a.com:8080"),
        ("target=80", "no host"),
        ("https://a.com:80", "no scheme"),
        ("a.com:80/api", "a.com/api:80"),
        ("a.com:80:8080", "one port"),
        ("a.com:0", "65535"),
        ("a..com:80", "not a host name"),
        ("10.0.0.256:80", "IP address"),
        ("a.*.com:80", "*.DOMAIN"),
        ("*.a.com:80", "tls=secret:NAME"),
        ("*:80", "tls=internal"),
        ("*.local:80,tls=acme", "tls=internal"),
        ("a:80,protocol=https", "target-ca=SECRET"),
        ("a:80,protocol=https,target-ca=c,target-verify=false", "either"),
        ("a:80,target-ca=c", "needs protocol=https"),
        ("*.local:80,protocol=https,target-ca=c", "target-name"),
        ("a:80,error-page=http://b.com/x", "http://SERVICE"),
        ("a:80,error-page=http://b/{code}", "{status}"),
        ("a:80,error-status=500", "needs error-page"),
        ("a/b/*:80", "wildcard"),
        ("a/b?c:80", "'?'"),
        ("a:80,target=81", "twice"),
        ("a:80,compres", "mean compress"),
        ("a:80,compress=maybe", "true"),
        ("a:80,allow=", "needs a value"),
        ("a:80,compress=", "needs a value"),
        ("a:80,allow=::1,::2", "repeat allow="),
        ("a:80,strip-prefix", "needs path"),
        ("a:80,redirect=/b", "both"),
        ("a,redirect=//b.com", "http://"),
        ("a:80,forward-auth=http://u:p@b", "password"),
        ("a:80,header=Content-Length:1", "framing"),
        ("a:80,header=A:b\r\nC:d", "one line"),
        ("a:80,request-header=Host:", "Host"),
        ("a:80,sticky=a;b", "cookie name"),
        ("a:80,rate-limit=5", "N/s"),
        ("a:80,max-body=0", "no limit"),
        ("a:80,idle-timeout=5ms", "seconds"),
        ("a:80,basic-auth=u:p", "name of a secret"),
        ("a:80,\"header=A:b", "not closed"),
    ] {
        assert_mentions(&text.parse::<RouteSpec>().expect_err(text).to_string(), reason);
    }
}

#[test]
fn route_restrictions_run_first_regardless_of_option_order() {
    let text = "a/b:80,compress,header=A:,strip-prefix,forward-auth=https://b.com,basic-auth=s,max-body=1k,rate-limit=5/m,allow=::1";
    let expected = json!([
        {"Allow": ["::1/128"]},
        {"RateLimit": {"requests": 5, "period_ms": 60000, "burst": 5}},
        {"MaxBody": 1024},
        {"BasicAuth": {"secret": "s", "realm": "Restricted", "remove_header": true}},
        {"ForwardAuth": {"url": "https://b.com"}},
        {"StripPrefix": ["/b"]},
        {"Headers": {"response": [["A", ""]]}},
        "Compress",
    ]);
    assert_eq!(
        routes(&[&service("web", &[text], "")])[0].middlewares,
        serde_json::from_value::<Vec<_>>(expected).unwrap()
    );
}

#[test]
fn route_spec_lists_and_renames_its_secrets() {
    let mut spec: RouteSpec = "a:80,basic-auth=users,tls=secret:cert".parse().unwrap();
    spec.rename_secrets(|name| format!("shop_{name}"));
    assert_eq!(spec.secrets(), ["shop_cert", "shop_users"]);
    assert_eq!(spec.to_string(), "a:80,tls=secret:shop_cert,basic-auth=shop_users");
}

#[test]
fn url_path_normalization_resolves_dots_slashes_and_escapes() {
    for (path, normal) in [
        ("/a//b/./../c/", "/a/c/"),
        ("/a/%2e%2E/%61dmin", "/admin"),
        ("/../..", "/"),
        ("/a/b/..", "/a/"),
        ("/a%2fb/ü", "/a%2Fb/%C3%BC"),
        ("/%%32e/%", "/%252e/%25"),
        ("/.well-known/...", "/.well-known/..."),
        ("*", "*"),
    ] {
        assert_eq!(normalize_path(path), normal);
    }
}

#[test]
fn oversized_route_regex_is_rejected() {
    assert_mentions(&compile_regex("(a{1000}){1000}").unwrap_err().to_string(), "limit");
}

#[test]
fn a_route_with_an_unknown_field_is_not_decoded() {
    for route in [json!({"mtls": true}), json!({"matcher": {"method": "GET"}})] {
        assert!(serde_json::from_value::<Route>(route).is_err());
    }
}
