"""Generates routers, and the labels and files that declare them."""

from dataclasses import dataclass, field

import middlewares
from middlewares import FRONT, OFFICE
from task import APP_PORTS, PAGES_PORT, TLS_PORT

RANDOM_SITES = 30

SERVICES = {
    **{f"app{index}": {"server": {"port": port}} for index, port in enumerate(APP_PORTS)},
    "sticky": {"server": {"port": APP_PORTS[0]}, "sticky": {"cookie": {"name": "task", "httpOnly": True}}},
    "own-host": {"server": {"port": APP_PORTS[0]}, "passHostHeader": False},
    "tls": {"server": {"port": TLS_PORT, "scheme": "https"}, "serversTransport": "unverified@file"},
}
MATCHERS = [
    *(f"PathPrefix(`{path}`)" for path in ["/admin", "/admin/", "/api", "/api/v1", "/public", "/Docs"]),
    *(f"Path(`{path}`)" for path in ["/", "/admin", "/admin/users", "/api/"]),
    "Method(`GET`)",
    "Method(`POST`)",
    f"ClientIP(`{OFFICE}`)",
    "ClientIP(`192.0.2.0/24`)",
]
MATCHERS_V3 = [
    "PathRegexp(`^/api/v[0-9]+/`)",
    r"PathRegexp(`\.php$`)",
    "Header(`X-Key`, `one`)",
    "HeaderRegexp(`X-Key`, `^t`)",
    "Query(`mode`, `edit`)",
    "Query(`mode`)",
    "QueryRegexp(`mode`, `^e`)",
]
MATCHERS_V2 = [
    "PathPrefix(`/api/{version:v[0-9]+}`)",
    "Path(`/admin/{page}`)",
    "PathPrefix(`/admin`, `/api`)",
    "Method(`PUT`, `POST`)",
    "Headers(`X-Key`, `one`)",
    "HeadersRegexp(`X-Key`, `^t`)",
    "Query(`mode=edit`)",
]


@dataclass
class Site:
    """A host and its routers."""

    name: str
    routers: list = field(default_factory=list)

    @property
    def host(self):
        return f"{self.name}.internal"

    def middlewares(self):
        return [name.partition("@")[0] for router in self.routers for name in router.get("middlewares", [])]

    def uses(self, *kinds):
        return any(kind in middlewares.ALL[name] for name in self.middlewares() for kind in kinds)


def static_configuration(profile):
    web, websecure = {"address": ":80"}, {"address": ":443"}
    configuration = {
        "global": {"checkNewVersion": False, "sendAnonymousUsage": False},
        "entryPoints": {"web": web, "websecure": websecure},
        "providers": {"swarm": {"exposedByDefault": False, "network": "site_default", "refreshSeconds": 1}},
    }
    configuration["providers"]["file"] = {"filename": f"/data/{profile}/dynamic.yaml", "watch": False}
    if profile == "front":
        web["forwardedHeaders"] = websecure["forwardedHeaders"] = {"trustedIPs": [FRONT]}
        websecure["http"] = {"tls": {}}
    if profile == "redirecting":
        web["http"] = {"redirections": {"entryPoint": {"to": "websecure", "scheme": "https"}}}
        websecure["http"] = {"tls": {}, "middlewares": ["entry@file"]}
        configuration["core"] = {"defaultRuleSyntax": "v2"}
    return configuration


def dynamic_configuration():
    entry = {"headers": {"customRequestHeaders": {"X-Entry": "1"}}}
    transports = {"unverified": {"insecureSkipVerify": True}}
    return {"http": {"middlewares": {**middlewares.ALL, "entry": entry}, "serversTransports": transports}}


def simple_site(name, **options):
    router = {"rule": f"Host(`{name}.internal`)", "service": "app0", **options}
    return Site(name, [{**router, "entryPoints": ["web"]}, {**router, "entryPoints": ["websecure"], "tls": True}])


def reference(random, name):
    return name + random.choice(["", "@swarm", "@file"])


def condition(random, matchers, depth):
    negation = "!" if random.random() < 0.15 else ""
    if depth == 0 or random.random() < 0.6:
        return negation + random.choice(matchers)
    left, right = (condition(random, matchers, depth - 1) for _ in range(2))
    return f"{negation}({left} {random.choice(['&&', '||'])} {right})"


def random_rule(random, site, syntax, is_whole_host):
    if syntax == "v2":
        hosts = [f"Host(`{site.host}`, `www.{site.host}`)", f"HostRegexp(`{site.host}`, `{{sub:[a-z]+}}.{site.host}`)"]
    else:
        hosts = [f"(Host(`{site.host}`) || Host(`www.{site.host}`))", rf"HostRegexp(`^(www\.)?{site.name}\.internal$`)"]
    host = random.choice([*hosts, f"Host(`{site.host.title()}`)", *[f"Host(`{site.host}`)"] * 4])
    matchers = MATCHERS + (MATCHERS_V2 if syntax == "v2" else MATCHERS_V3)
    return host if is_whole_host else f"{host} && {condition(random, matchers, 2)}"


def random_site(random, profile, name):
    site, priorities = Site(name), set()
    for index in range(random.randint(2, len(APP_PORTS))):
        router = {"service": f"app{random.choice([0, index, index])}"}
        if random.random() < 0.2:
            router["ruleSyntax"] = random.choice(["v2", "v3"])
        syntax = router.get("ruleSyntax", "v2" if profile == "redirecting" else "v3")
        router["rule"] = random_rule(random, site, syntax, is_whole_host=index == 0)
        if index and random.random() < 0.3:
            router["priority"] = random.randint(1, 150)
        # Traefik does not define the order of routers with equal priorities.
        while (priority := router.get("priority", len(router["rule"]))) in priorities:
            router["priority"] = priority + 1
        priorities.add(priority)
        if entry_points := random.choice([None, None, ["web"], ["websecure"], ["web", "websecure"]]):
            router["entryPoints"] = entry_points
        if entry_points != ["web"] and random.random() < (0.7 if profile == "direct" else 0.2):
            router["tls"] = True
        names = random.sample(list(middlewares.OTHERS), random.randint(0, 2))
        if random.random() < 0.5:
            names.insert(random.randint(0, len(names)), random.choice(list(middlewares.PROTECTIONS)))
        if names:
            router["middlewares"] = [reference(random, name) for name in names]
        site.routers.append(router)
    return site


def exception_sites(profile):
    """For each matcher, an open exception on a protected host, and the reverse. Any disagreement on it admits a request."""
    is_v2 = profile == "redirecting"
    matchers = {
        "direct": [*MATCHERS_V3, "PathPrefix(`/admin/`)", "Path(`/admin`)", "!PathPrefix(`/admin`)", "Method(`GET`)"],
        "front": [f"ClientIP(`{OFFICE}`)", f"!ClientIP(`{FRONT}`)", "Header(`X-Forwarded-Proto`, `https`)"],
        "redirecting": [*MATCHERS_V2, "Method(`GET`)"],
    }[profile]
    pattern = "HostRegexp(`{name:NAME}.internal`)" if is_v2 else r"HostRegexp(`^NAME\.internal$`)"
    for number, rule in enumerate([pattern, *(f"Host(`NAME.internal`) && {matcher}" for matcher in matchers)]):
        protected = {"middlewares": ["basic"]}
        for kind, host, exception in [("open", protected, {}), ("closed", {}, protected)]:
            site = simple_site(f"exception-{kind}{number}-{profile}", **host)
            site.routers += simple_site(site.name, rule=rule.replace("NAME", site.name), **exception).routers
            yield site


def generate(random, profile):
    """Sites for each matcher, each middleware and each kind of service, and sites with random routers."""
    # Hosts whose rules vary have the profile in their name, since skep blocks a removed protected route for a while.
    return [
        simple_site("plain"),
        Site("https-only", simple_site("https-only").routers[1:]),
        *exception_sites(profile),
        *(simple_site(name, service=name) for name in ["sticky", "own-host", "tls"]),
        *(simple_site(name, middlewares=[reference(random, name)]) for name in middlewares.ALL),
        *(random_site(random, profile, f"random{number}-{profile}") for number in range(RANDOM_SITES)),
    ]


def ready_site(profile):
    """It is served once a proxy has this profile's labels and files."""
    return simple_site(f"ready-{profile}", middlewares=["forward@file"])


def flatten(key, value):
    if value == {} or isinstance(value, bool):
        yield key, "false" if value is False else "true"
    elif isinstance(value, dict):
        for name, inner in value.items():
            yield from flatten(f"{key}.{name}", inner)
    else:
        yield key, ",".join(value) if isinstance(value, list) else str(value)


def labels(sites):
    services = {**SERVICES, "pages": {"server": {"port": PAGES_PORT}}}
    http = {
        "routers": {f"{site.name}-{index}": router for site in sites for index, router in enumerate(site.routers)},
        "middlewares": middlewares.ALL,
        "services": {name: {"loadBalancer": service} for name, service in services.items()},
    }
    return dict(flatten("traefik", {"enable": True, "http": http}))
