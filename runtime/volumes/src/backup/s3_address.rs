//! Parses the URL of an S3 repository, and chooses the region and the addressing style.

use reqwest::Url;
use rusty_s3::{Bucket, UrlStyle};

use super::secrets::Account;
use crate::error::{Error, Result};

const DEFAULT_REGION: &str = "us-east-1";
/// Each known provider's domain, endpoint name prefix and required addressing style.
const PROVIDERS: [(&str, &str, UrlStyle); 5] = [
    (".amazonaws.com", "s3", UrlStyle::Path),
    (".amazonaws.com.cn", "s3", UrlStyle::Path),
    (".aliyuncs.com", "oss-", UrlStyle::VirtualHost),
    (".myqcloud.com", "cos", UrlStyle::VirtualHost),
    (".myhuaweicloud.com", "obs", UrlStyle::VirtualHost),
];

/// The S3 settings implied by the host name of a known provider.
#[derive(Default)]
struct Host<'a> {
    bucket: Option<String>,
    region: Option<&'a str>,
    style: Option<UrlStyle>,
}

fn recognize(host: &str) -> Option<Host<'_>> {
    let (name, service, style) =
        PROVIDERS.iter().find_map(|(domain, service, style)| Some((host.strip_suffix(domain)?, *service, *style)))?;
    let labels: Vec<&str> = name.split('.').collect();
    let (leading_labels, endpoint) = labels.split_at(labels.iter().rposition(|label| label.starts_with(service))?);
    let region = match *endpoint {
        [_, .., region, "vpce"] | [_, .., region] => Some(region),
        [label] => label.strip_prefix("oss-").map(|region| region.trim_end_matches("-internal")),
        [] => None,
    };
    let has_bucket = !matches!(leading_labels, [] | ["s3"]) && !endpoint.contains(&"vpce");
    Some(Host { bucket: has_bucket.then(|| leading_labels.join(".")), region, style: Some(style) })
}

/// The bucket, and a prefix that is empty or ends with a slash. The error does not quote the URL, which may hold a password.
pub(super) fn parse_url(url: &str, account: &Account) -> Result<(Bucket, String)> {
    let parse_bucket = || {
        let rest = url
            .strip_prefix("s3:")
            .filter(|rest| !rest.contains(['?', '#', '\\']) && !rest.contains(char::is_control))?;
        let (scheme, rest) = rest.split_once("://").unwrap_or(("https", rest.strip_prefix("//").unwrap_or(rest)));
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        let mut endpoint = Url::parse(&format!("{scheme}://{authority}")).ok().filter(|_| !authority.contains('@'))?;
        let host_name = endpoint.host_str()?.to_owned();
        let host = recognize(&host_name).unwrap_or_default();
        let mut names = path.split('/').filter(|name| !matches!(*name, "" | "."));
        let (bucket, url_style) = match host.bucket {
            Some(bucket) => {
                endpoint.set_host(host_name.get(bucket.len() + 1..)).ok()?;
                (bucket, UrlStyle::VirtualHost)
            }
            None => (names.next()?.to_owned(), host.style.unwrap_or(UrlStyle::Path)),
        };
        let region = account.region.as_deref().or(host.region).unwrap_or(DEFAULT_REGION).to_owned();
        let bucket = Bucket::new(endpoint, account.style.unwrap_or(url_style), bucket, region).ok()?;
        path.split('/').all(|name| name != "..").then(|| (bucket, names.flat_map(|name| [name, "/"]).collect()))
    };
    parse_bucket().ok_or_else(|| {
        let is_virtual_host = matches!(account.style, Some(UrlStyle::VirtualHost));
        let addressing_hint = if is_virtual_host { "; with virtual-host addressing, BUCKET.HOST must be a DNS name" } else { "" };
        Error::new(format!(
            "invalid backup repository URL: use s3:https://HOST/BUCKET[/PREFIX], without a user or a query, or an absolute directory{addressing_hint}"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::super::secrets::parse_credentials;
    use super::*;

    fn parse(url: &str, style: &str) -> Result<String> {
        let file = format!("AWS_ACCESS_KEY_ID=k\nAWS_SECRET_ACCESS_KEY=s\nAWS_S3_ADDRESSING_STYLE={style}");
        let (bucket, prefix) = parse_url(url, &parse_credentials(file.as_bytes())?)?;
        Ok(format!("{} {prefix} {}", bucket.base_url(), bucket.region()))
    }

    #[test]
    fn s3_repository_urls_are_parsed_like_restic() {
        for (url, expected) in [
            ("s3:host/b", "https://host/b/  us-east-1"),
            ("s3:http://[::1]:9000/b//p/q/", "http://[::1]:9000/b/ p/q/ us-east-1"),
            ("s3:s3.eu-west-1.amazonaws.com/b/p", "https://s3.eu-west-1.amazonaws.com/b/ p/ eu-west-1"),
            ("s3:bucket.vpce-1.s3.r.vpce.amazonaws.com/b", "https://bucket.vpce-1.s3.r.vpce.amazonaws.com/b/  r"),
        ] {
            assert_eq!(parse(url, "").unwrap(), expected);
        }
        for url in
            ["", "a/b", "s3:host", "s3:host/", "s3:/b", "s3:ftp://h/b", "s3:h/b/../c", "s3:https://u:hunter2@h/b"]
        {
            assert!(!parse(url, "").unwrap_err().to_string().contains("hunter2"));
        }
    }

    #[test]
    fn s3_virtual_host_addressing_is_detected_or_selected() {
        for (url, style, expected) in [
            ("s3:oss-eu-west-1.aliyuncs.com/b/p", "", "https://b.oss-eu-west-1.aliyuncs.com/ p/ eu-west-1"),
            ("s3:cos.ap-tokyo.myqcloud.com/b", "auto", "https://b.cos.ap-tokyo.myqcloud.com/  ap-tokyo"),
            ("s3:cos.ap-tokyo.myqcloud.com/b", "path", "https://cos.ap-tokyo.myqcloud.com/b/  ap-tokyo"),
            ("s3:s3-b.s3.eu-west-1.amazonaws.com/p", "", "https://s3-b.s3.eu-west-1.amazonaws.com/ p/ eu-west-1"),
            ("s3:http://host:9000/b/p", "virtual", "http://b.host:9000/ p/ us-east-1"),
        ] {
            assert_eq!(parse(url, style).unwrap(), expected);
        }
        assert!(parse("s3:127.0.0.1/b", "virtual").unwrap_err().to_string().contains("DNS name"));
        assert!(parse("s3:host/b", "other").unwrap_err().to_string().contains("virtual, path or auto"));
    }
}
