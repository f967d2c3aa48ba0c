"""Generates requests: an ordinary one for a site, with a few variations."""

from base64 import b64encode
from dataclasses import dataclass, field

import middlewares
from middlewares import FRONT, OFFICE, ORIGIN, STRANGER
from sites import Site
from task import REPLIES

PROTOCOLS = ["http", "https", "h2"]
PATHS = "/ /admin /admin/ /admin/users /api /api/ /api/v1/items /apiary /public/a /Docs /a.php".split()


@dataclass
class Case:
    profile: str
    site: Site = field(repr=False)
    protocol: str
    peer: str
    host: str
    server_name: str
    path: str
    query: str = ""
    method: str = "GET"
    # The scheme and the authority of an absolute target.
    origin: str = ""
    version: str = "HTTP/1.1"
    headers: list = field(default_factory=list)
    body: bytes = field(default=None, repr=False)
    is_chunked: bool = False
    trailers: tuple = ()
    # Whether HTTP/2 adds the target to the header compression table.
    indexes_target: bool = False

    @property
    def is_tls(self):
        return self.protocol != "http"

    @property
    def is_from_front(self):
        return self.profile == "front" and self.peer == FRONT

    def header(self, name):
        return ", ".join(value for key, value in self.headers if key.lower() == name)


def vary(*lines, **fields):
    """A variation that replaces headers and sets fields. Text may refer to the current path and host."""

    def apply(case):
        headers = [tuple(line.split(": ", 1)) for line in lines]
        case.headers = [header for header in case.headers if header[0] not in dict(headers)] + headers
        for name, value in fields.items():
            if isinstance(value, str):
                value = value.replace("PATH", case.path.rstrip("/") or "/a").replace("HOST", case.site.host)
            setattr(case, name, value(getattr(case, name)) if callable(value) else value)

    return apply


def http1(*lines, **fields):
    return lambda case: case.protocol == "h2" or vary(*lines, **fields)(case)


def basic(credentials, scheme="Basic"):
    return f"Authorization: {scheme} {b64encode(credentials.encode()).decode()}"


SPELLINGS = """PATH/ /PATH /.PATH /..PATH /public/..PATH /public/%2e%2ePATH /public/..%2f.PATH /public/..;PATH
    /public//..PATH PATH/.. PATH/. PATH/../public PATH/%2E%2E/public PATH//a PATH;a=1 PATH%2Fa PATH/a%2fb PATH/a%20b
    PATH/a%25b PATH/a%3Fb%23 PATH/%7Ea PATH/a%5Cb PATH/a\\b PATH%00 PATH/%zz PATH/caf%C3%A9 PATH/caf\xc3\xa9 PATH/%E9
    PATH/a+b:@,=$ PATH/[a] PATH/{a}|^ PATH/`a` PATH/"a" PATH#a PATH. PATH../a""".split()
QUERIES = """? ?mode=edit ?mode=view ?mode ?mode= ?mode=view&mode=edit ?mode=edit&mode=view ?m%6Fde=%65dit ?MODE=edit
    ?a=1;mode=edit ?a=%zz&mode=edit ?b=2&a=1+%20 ?q={job="x"} ?q=<a> ?q=\xe9 ?next=/admin/../a?b""".split()
CHAINS = [OFFICE, STRANGER, f"{OFFICE}, {STRANGER}", f"{STRANGER},{OFFICE}", f"{OFFICE}, {FRONT}", "2001:db8::1"]
ODD_CHAINS = ["unknown", f"{OFFICE}:4000", f"::ffff:{OFFICE}", f"{OFFICE},", ""]
SIGN_IN = vary(basic("alice:swordfish"), "Cookie: session=valid")

VARIATIONS = {
    "path": [
        *(vary(path=spelling) for spelling in SPELLINGS),
        vary(path=str.swapcase),
        *(vary(path=lambda path, escape=escape: path.replace("a", escape, 1)) for escape in ["%61", "%2561"]),
    ],
    "query": [*(vary(query=query) for query in QUERIES), vary(query="?q=<a>", indexes_target=True)],
    "host": [
        *(vary(host=host) for host in ["HOST.", "HOST..", "HOST:443", "HOST:81", "HOST.:80", "HOST:", "HOST:a"]),
        vary(host=str.upper),
        vary(host="www.HOST", server_name="www.HOST"),
        vary(server_name=None),
        vary(server_name="plain.internal"),
        http1(origin="http://HOST"),
        http1(origin="http://HOST", host="plain.internal"),
        http1("Host: plain.internal"),
    ],
    "body": [
        *(vary(method=method) for method in ["HEAD", "POST", "DELETE", "OPTIONS", "PROPFIND", "get"]),
        *(
            vary(*expect, method="POST", body=b"x" * size, is_chunked=is_chunked)
            for size in [5, 10000, 10001]
            for is_chunked in [False, True]
            for expect in [[], ["Expect: 100-continue"]]
        ),
        vary(method="PUT", body=b""),
        vary(body=b"a body"),
        vary("Trailer: X-Sum", method="POST", body=b"summed", is_chunked=True, trailers=[("X-Sum", "1")]),
        http1("Content-Length: 3", method="POST", body=b"ambiguous", is_chunked=True),
        http1(version="HTTP/1.0"),
        http1("Connection: Upgrade", "Upgrade: websocket"),
    ],
    "credentials": [
        *(vary(basic(text)) for text in ["alice:wrong", "Alice:swordfish", "alice:", "alice", "alice:swordfish "]),
        *(vary(basic("alice:swordfish", scheme)) for scheme in ["basic", "Basic ", "Bearer"]),
        vary(basic("alice:wrong"), basic("alice:swordfish")),
        vary(basic("alice:swordfish"), basic("alice:wrong")),
        *(vary(f"Cookie: session={session}") for session in ["expired", "new", "forged"]),
        vary("Cookie: session=guest", "X-User: root", "X-Auth-Group: root"),
        vary("X_User: root"),
        http1("Connection: X-User, X-Added"),
        http1("Connection: Authorization, Cookie"),
    ],
    "forwarded": [
        *(vary(f"X-Forwarded-For: {chain}", peer=FRONT) for chain in CHAINS + ODD_CHAINS),
        vary(f"X-Forwarded-For: {STRANGER}", f"X-Forwarded-For: {OFFICE}", peer=FRONT),
        *(
            vary(f"X-Forwarded-For: {OFFICE}", *lines, peer=peer)
            for peer in [FRONT, STRANGER]
            for lines in [
                ["X-Forwarded-Proto: https"],
                ["X-Forwarded-Proto: http"],
                ["X-Forwarded-Host: plain.internal", "X-Forwarded-Port: 444"],
                ["X-Forwarded-Uri: /public", "X-Forwarded-Method: PUT", "X-Forwarded-Prefix: /outer"],
                [f"X-Real-IP: {OFFICE}", f"Forwarded: for={OFFICE}", "X-Forwarded-Email: a@b"],
                [f"X_Forwarded_For: {OFFICE}"],
            ]
        ),
        http1("Connection: X-Forwarded-For, X-Real-IP, X-Forwarded-Host"),
    ],
    "key": [
        *(vary(f"X-Key: {value}") for value in ["one", "two", "ONE", "one, two", ""]),
        vary("X-Key: other", "X-Key: one"),
        http1("X-Key: one", "Connection: X-Key"),
    ],
    "header": [
        vary("X-Name: caf\xe9", "X-Empty: ", "User-Agent: test"),
        vary("Cookie: a=1", "Cookie: b=2"),
        vary("TE: trailers", "X-Reply: trailers"),
        vary("Proxy: a", "Proxy-Authorization: b"),
        vary("X-Long: " + "a" * 5000),
        vary(*["X-Many: 1"] * 120),
        vary("Range: bytes=0-1999", "X-Reply: range"),
        http1("Keep-Alive: 5", "Proxy-Connection: close"),
        http1("X-Folded: 1\r\n 2"),
        http1("X-Spaced : 1"),
    ],
    "origin": [
        variation
        for origin in [ORIGIN, "https://other.internal"]
        for variation in [
            vary(f"Origin: {origin}"),
            vary(f"Origin: {origin}", "X-Reply: own-policy"),
            vary(f"Origin: {origin}", "X-Reply: tagged"),
            vary(f"Origin: {origin}", "Access-Control-Request-Method: PUT", method="OPTIONS"),
        ]
    ],
    "encoding": [
        vary(f"Accept-Encoding: {codings}", "X-Reply: json")
        for codings in ["identity", "gzip;q=0", "deflate, gzip;q=0.5", "gzip, br", "br", "zstd", "*"]
    ],
    "reply": [vary(f"X-Reply: {name}", "Accept-Encoding: gzip") for name in REPLIES],
}

# Each variation of these groups is sent to the site of each middleware of the kind.
RELEVANT = {
    "path": ["stripPrefix", "stripPrefixRegex", "addPrefix", "replacePathRegex", "redirectRegex"],
    "host": ["redirectScheme"],
    "body": ["buffering", "retry"],
    "credentials": ["basicAuth", "forwardAuth"],
    "forwarded": ["ipAllowList", "ipWhiteList", "forwardAuth", "redirectScheme"],
    "origin": ["headers"],
    "encoding": ["compress"],
    "reply": ["compress", "errors", "buffering", "contentType"],
}
# The groups for which that is done in each profile.
SWEPT = {"direct": list(VARIATIONS), "front": ["forwarded", "host"], "redirecting": ["host", "query"]}
# The first entry whose key occurs in a matcher applies.
GROUP_OF_MATCHER = {
    "Forwarded": "forwarded",
    "ClientIP": "forwarded",
    "Header": "key",
    "Host": "host",
    "Method": "body",
    "Path": "path",
    "Query": "query",
}
PATH_OF_MATCHER = {"php": "/a.php", "v[0-9]": "/api/v1", "page": "/admin/users"}


def generate(random, profile, site):
    is_http_redirected = profile == "redirecting" or site.uses("basicAuth", "forwardAuth")

    def case(*variations, protocol=None, path=None):
        protocol = protocol or random.choices(PROTOCOLS, [0.3 if is_http_redirected else 1.5, 1, 1])[0]
        peer = random.choice([FRONT, OFFICE, STRANGER])
        new = Case(profile, site, protocol, peer, site.host, site.host, path or random.choice(PATHS))
        for variation in variations:
            variation(new)
        return new

    def pick(*groups):
        return [random.choice(VARIATIONS[group]) for group in groups]

    if site.name in middlewares.COUNTERS:
        for _ in range(30):
            key, client = random.choice(["one", "two"]), random.choice([OFFICE, STRANGER])
            yield case(vary(f"X-Key: {key}", f"X-Forwarded-For: {client}"), protocol="h2")
        return
    if site.name.startswith("exception"):
        matcher = site.routers[-1]["rule"].split("&&")[-1]
        group = next(group for text, group in GROUP_OF_MATCHER.items() if text in matcher)
        path = next((path for text, path in PATH_OF_MATCHER.items() if text in matcher), "/admin")
        for variation in [SIGN_IN, *VARIATIONS[group]]:
            yield case(variation, path=path, protocol="https")
            if group != "path":
                yield case(variation, path=path)
        return
    is_random = site.name.startswith("random")
    for group, variations in VARIATIONS.items():
        for variation in variations if group in SWEPT[profile] else []:
            if site.name == "plain":
                yield from (case(variation, protocol=protocol) for protocol in PROTOCOLS)
            elif not is_random and site.uses(*RELEVANT.get(group, [])):
                yield case(*[SIGN_IN] * (group == "credentials"), variation, path="/api/v1/items")
    if site.name == "plain":
        # With `retry`, Traefik would hang on this request.
        refused = vary("Expect: 100-continue", "X-Reply: refusal", method="PUT", body=b"refused")
        yield from (case(refused, protocol=protocol) for protocol in ["http", "https"])
    if profile == "front":
        ended_tls = vary(f"X-Forwarded-For: {OFFICE}", "X-Forwarded-Proto: https", peer=FRONT)
        yield from (case(ended_tls, *credentials, protocol="http") for credentials in [[], [SIGN_IN]])
    # One of these passes each protection that can be passed.
    for peer, chain in [(OFFICE, OFFICE), (FRONT, f"{OFFICE}, {OFFICE}")]:
        yield case(SIGN_IN, vary(f"X-Forwarded-For: {chain}", peer=peer), protocol="https", path="/")
    for _ in range(40 if is_random else 12):
        groups = random.sample(list(VARIATIONS), random.randint(0, 2))
        if is_random:
            groups = dict.fromkeys([*groups, random.choice(["path", "query", "key", "body"])])
        yield case(*[SIGN_IN] * random.randint(0, 1), *pick(*groups))
