"""The middlewares under test, as in Traefik's dynamic configuration. Each is declared in labels and in a file."""

from task import AUTH_PORT

# The addresses from which the client connects. They exist only on the lab's switch.
FRONT, OFFICE, STRANGER = "192.0.2.10", "198.51.100.10", "203.0.113.10"
USERS = ["alice:$apr1$labsalt1$.R6bQMDEmHYiQoDHH12zx0"]
ORIGIN = "https://friend.internal"


def forward_auth(**options):
    return {"forwardAuth": {"address": f"http://site_app:{AUTH_PORT}/verify?realm=1", **options}}


def allow(**options):
    return {"ipAllowList": {"sourceRange": ["198.51.100.0/24", "2001:db8::/32"], **options}}


def rate_limit(**options):
    return {"rateLimit": {"average": 1, "period": "1h", "burst": 3, **options}}


def errors(**options):
    return {"errors": {"status": ["404", "500-502"], "service": "pages@swarm", "query": "/{status}.html", **options}}


PROTECTIONS = {
    "basic": {"basicAuth": {"users": USERS}},
    "basic-options": {"basicAuth": {"users": USERS, "realm": "staff", "removeHeader": True, "headerField": "X-User"}},
    "forward": forward_auth(authResponseHeaders=["X-User"]),
    "forward-trusting": forward_auth(trustForwardHeader=True),
    "forward-distrusting": forward_auth(trustForwardHeader=False),
    "forward-regex": forward_auth(authResponseHeadersRegex="^X-Auth-", addAuthCookiesToResponse=["renewed"]),
    "forward-filtered": forward_auth(authRequestHeaders=["Cookie", "X-Case"]),
    "forward-preserving": forward_auth(preserveRequestMethod=True, preserveLocationHeader=True),
    "allow": allow(),
    "allow-depth-1": allow(ipStrategy={"depth": 1}),
    "allow-depth-2": allow(ipStrategy={"depth": 2}),
    "allow-excluded": allow(ipStrategy={"excludedIPs": [FRONT]}),
    "allow-front": {"ipWhiteList": {"sourceRange": [FRONT]}},
    "chain": {"chain": {"middlewares": ["allow", "basic", "custom"]}},
}

# These count requests, so both proxies must see the same ones. They are never combined with others.
COUNTERS = {
    "rate": rate_limit(),
    "rate-depth": rate_limit(sourceCriterion={"ipStrategy": {"depth": 1}}),
    "rate-header": rate_limit(sourceCriterion={"requestHeaderName": "X-Key"}),
    "rate-host": rate_limit(sourceCriterion={"requestHost": True}),
}

OTHERS = {
    "strip": {"stripPrefix": {"prefixes": ["/api", "/admin/"]}},
    "strip-regex": {"stripPrefixRegex": {"regex": ["/api/v[0-9]+", "^/admin/"]}},
    "add": {"addPrefix": {"prefix": "/base"}},
    "replace": {"replacePath": {"path": "/fixed"}},
    "replace-regex": {"replacePathRegex": {"regex": "^/api/(.*)", "replacement": "/v/$1"}},
    "to-https": {"redirectScheme": {"scheme": "https"}},
    "to-port": {"redirectScheme": {"scheme": "https", "port": "443", "permanent": True}},
    "redirect": {"redirectRegex": {"regex": "^https?://([^/]+)/api/(.*)", "replacement": "https://${1}/new/${2}"}},
    "redirect-part": {"redirectRegex": {"regex": "/admin", "replacement": "/staff", "permanent": True}},
    "custom": {
        "headers": {
            "customRequestHeaders": {"X-Added": "1", "X-Key": ""},
            "customResponseHeaders": {"X-Served": "1", "Server": ""},
        }
    },
    "custom-proto": {"headers": {"customRequestHeaders": {"X-Forwarded-Proto": "https", "Host": "inner.internal"}}},
    "secure": {
        "headers": {
            "frameDeny": True,
            "contentTypeNosniff": True,
            "browserXssFilter": True,
            "contentSecurityPolicy": "default-src 'self'",
            "referrerPolicy": "same-origin",
            "permissionsPolicy": "camera=()",
        }
    },
    "sts": {"headers": {"stsSeconds": 600, "stsIncludeSubdomains": True, "stsPreload": True}},
    "sts-forced": {"headers": {"stsSeconds": 600, "forceSTSHeader": True}},
    "sts-behind-front": {"headers": {"stsSeconds": 600, "sslProxyHeaders": {"X-Forwarded-Proto": "https"}}},
    "hosts": {"headers": {"allowedHosts": ["hosts.internal"]}},
    "cors": {
        "headers": {
            "accessControlAllowOriginList": [ORIGIN],
            "accessControlAllowMethods": ["GET", "PUT"],
            "accessControlAllowHeaders": ["X-Key", "X-User"],
            "accessControlExposeHeaders": ["X-Sum", "ETag"],
            "accessControlAllowCredentials": True,
            "accessControlMaxAge": 100,
            "addVaryHeader": True,
        }
    },
    "cors-any": {"headers": {"accessControlAllowOriginList": ["*"]}},
    "cors-regex": {"headers": {"accessControlAllowOriginListRegex": [r"^https://f[a-z]+\.internal$"]}},
    "compress": {"compress": {}},
    "compress-excluding": {"compress": {"excludedContentTypes": ["text/html"], "minResponseBodyBytes": 100}},
    "compress-including": {"compress": {"includedContentTypes": ["image/png"], "encodings": ["gzip"]}},
    "buffer": {"buffering": {"maxRequestBodyBytes": 10000}},
    "buffer-response": {"buffering": {"maxResponseBodyBytes": 10000}},
    "errors": errors(),
    "errors-url": errors(status=["401-404", "503"], query="/?status={status}&url={url}"),
    "retry": {"retry": {"attempts": 2}},
    "in-flight": {"inFlightReq": {"amount": 50}},
    "content-type": {"contentType": {}},
}

ALL = {**PROTECTIONS, **COUNTERS, **OTHERS}
