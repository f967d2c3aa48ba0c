//! The secret's format.

use super::{CREDENTIAL, assert_fails, parse};
use crate::Solver;

#[test]
fn dns01_secret_accepts_bom_crlf_comments_and_quotes() {
    let text = "\u{feff}# DNS\r\n\r\nprovider = cloudflare\r\ntoken='a'\r\ntimeout=\"90s\"\r\nresolvers=::1, [::1]:54,127.0.0.1\r\n";
    let solver = Solver::parse(text.as_bytes()).unwrap();
    assert_eq!((solver.timeout.as_secs(), solver.delay.as_secs()), (90, 10));
    assert_eq!(format!("{:?}", solver.resolvers.unwrap()), "[[::1]:53, [::1]:54, 127.0.0.1:53]");
}

#[test]
fn invalid_dns01_secret_is_rejected_without_being_quoted() {
    for (lines, expected) in [
        ("$", "provider is missing"),
        ("token", "line 1 is not KEY=VALUE"),
        ("provider=$", "provider must be"),
        ("provider=cloudflare", "token is missing"),
        ("provider=cloudflare token=", "line 2: token is empty"),
        ("provider=cloudflare token=$é", "token must be"),
        ("provider=cloudflare token=$ token=$", "line 3 repeats the key of line 2"),
        ("provider=cloudflare token=a $", "line 3 has an unknown key"),
        ("provider=cloudflare token=a server=a", "line 3 has an unknown key"),
        ("provider=cloudflare token=a zone-id=$", "zone-id must be"),
        ("provider=cloudflare token=a url=http://api.test", "url must be an https://"),
        ("provider=cloudflare token=a timeout=61m", "timeout must be"),
        ("provider=cloudflare token=a delay=-1s", "delay must be"),
        ("provider=cloudflare token=a resolvers=dns.test", "resolvers must be"),
        ("provider=cloudflare token=a check-servers=none", "needs a delay"),
        ("provider=cloudflare token=a check-servers=none delay=1s timeout=1s", "cannot have a timeout"),
        ("provider=http url=https://user:$@hook.test", "url must be"),
        ("provider=http url=ftp://hook.test", "url must be"),
        ("provider=http url=https://hook.test password=$", "both username and password"),
        ("provider=rfc2136 server=ns.test:0", "server must be"),
        ("provider=rfc2136 server=ns.test key-name=k key-secret=$!", "key-secret must be"),
        ("provider=rfc2136 server=ns.test key-name=k key-secret=$ key-algorithm=hmac-md5", "must be hmac-sha256"),
    ] {
        assert_fails(parse(&lines.replace('$', CREDENTIAL)), expected);
    }
    assert_fails(Solver::parse(b"p\0r\0"), "save it as UTF-8");
    assert_fails(Solver::parse(b"password=\xe9"), "save it as UTF-8");
    assert_fails(Solver::parse(&[b'#'; 16385]), "16 KiB");
}
