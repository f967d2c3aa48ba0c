"""The differences that are intended. docs/reference/traefik.md explains each rule under its name, with hyphens."""

import re
from urllib.parse import unquote

from middlewares import FRONT

RULES = {}
PROTECTIONS = ["basicAuth", "forwardAuth", "ipAllowList", "ipWhiteList", "chain"]


class Difference:
    """One field of `compare.observe`. `theirs` is Traefik's value and `ours` is skep's, or None if there is none."""

    def __init__(self, case, field, traefik, skep):
        self.case, self.field, self.traefik, self.skep = case, field, traefik, skep
        self.theirs, self.ours = traefik.get(field), skep.get(field)

    def __str__(self):
        values = f"{self.field}: Traefik {self.theirs!r:.200}, skep {self.ours!r:.200}"
        return f"{values}\n  {self.case!r:.700}\n  {self.case.site.routers}"

    def is_in(self, pattern):
        return re.fullmatch(pattern, self.field)

    def may_follow_from_routing(self):
        """Random routers can have the same outcome, and differ in any other field."""
        return self.field == "outcome" or self.case.site.name.startswith("random")

    def is_refused(self, status):
        """Whether the outcomes differ, and skep answered with `status` without calling the task."""
        return self.field == "outcome" and self.ours[:2] == (status, None)


def rule(function):
    RULES[function.__name__.replace("_", "-")] = function
    return function


def canonical(case, target):
    """The target without what `target-spelling` tolerates. Escaped delimiters stay escaped."""
    target = re.sub("%(2[35f]|3f)", lambda escape: "%25" + escape[1].upper(), target, flags=re.I)
    path, mark, query = unquote(target, "latin-1").partition("?")
    path = re.sub("/+", "/", path)
    return path.rstrip("/") if ends_in_dot_segment(case) else path, mark, query.replace(";", "&")


def has_cors(case):
    return any(name.startswith("cors") for name in case.site.middlewares())


def ends_in_dot_segment(case):
    return case.path.endswith(("/.", "/.."))


def serves_http(router):
    return "tls" not in router and "web" in router.get("entryPoints", ["web"])


def has_https_only_rule(site):
    rules_for_http = [router["rule"] for router in site.routers if serves_http(router)]
    return any(router["rule"] not in rules_for_http for router in site.routers)


def is_rate_difference(d):
    is_limited = d.field == "outcome" and {d.theirs[0], d.ours[0]} == {200, 429}
    return is_limited and (d.case.profile, d.case.site.name) == ("front", "rate")


# Whether and where a request is served


@rule
def ambiguous_path(d):
    path = d.case.path
    has_several_routes = len({router["rule"] for router in d.case.site.routers}) > 1
    is_unusual = re.search("[%;]|[A-Z]{2}", path)
    is_rewritten = d.case.site.uses("addPrefix", "stripPrefix", "stripPrefixRegex", "replacePathRegex")
    hides_dots = re.search(r"\.\.(%2f|;)|\w\.\.?(/|$)", path)
    return d.is_refused(400) and ("\\" in path or has_several_routes and is_unusual or is_rewritten and hides_dots)


@rule
def final_slash(d):
    site, path = d.case.site, re.sub(";[^/]*", "", unquote(unquote(d.case.path)).lower())
    rules = " ".join(router["rule"] for router in site.routers)
    minds_slash = re.search(r"Path\(|PathRegexp|/`", rules)
    is_near = re.search(r"/(admin|admin/[^/]+|api|api/v1|a\.php)/?$", path)
    is_exception_ignored = site.name.startswith("exception-open") and d.is_refused(401)
    if not (minds_slash and is_near and site.uses(*PROTECTIONS)) or is_exception_ignored:
        return False
    return any(d.is_refused(status) for status in (400, 401, 403)) or d.field == "outcome" and d.ours[2] > d.theirs[2]


@rule
def dot_segment(d):
    """The final slash that remains can select another router, or another result of a rewrite."""
    site = d.case.site
    has_rewrite = site.uses("stripPrefix", "stripPrefixRegex", "replacePathRegex", "redirectRegex")
    is_rewritten = has_rewrite and d.is_in("outcome|task:target|auth.x-forwarded-uri|.*(replaced-path|-prefix|location)")
    is_rerouted = any("Path" in router["rule"] for router in site.routers) and d.may_follow_from_routing()
    return ends_in_dot_segment(d.case) and (is_rewritten or is_rerouted)


@rule
def unrouted_redirect(d):
    return d.is_refused(404) and d.case.profile == "redirecting" and not d.case.is_tls and d.theirs[0] in (301, 308)


@rule
def malformed_request(d):
    case = d.case
    return d.is_refused(400) and (case.header("content-length") or case.header("x-folded") or case.host.endswith(":a"))


@rule
def repeated_credentials(d):
    return d.is_refused(401) and "," in d.case.header("authorization")


@rule
def partial_prefix(d):
    is_inside_segment = re.search("/api(/v1)?[^/]", d.case.path)
    return d.is_refused(404) and d.case.site.uses("stripPrefix", "stripPrefixRegex") and is_inside_segment


@rule
def invalid_target(d):
    return d.field == "outcome" and d.theirs[0] in (0, 400) and re.search("%zz|#", d.case.path)


@rule
def final_dots(d):
    has_pattern = any("HostRegexp" in router["rule"] for router in d.case.site.routers)
    if has_pattern and re.search(r"\.(:80)?$", d.case.host):
        return d.may_follow_from_routing()
    return d.field == "outcome" and d.theirs == (404, None, False) and d.case.host.endswith("..")


@rule
def malformed_forwarded_for(d):
    chains = [value for name, value in d.case.headers if name == "X-Forwarded-For"]
    is_malformed = chains and chains[-1].split(",")[-1] in ("", "unknown")
    return d.is_refused(400) and d.case.is_from_front and is_malformed


@rule
def http2_target(d):
    return d.is_refused(0) and d.case.protocol == "h2" and d.case.indexes_target and "<" in d.case.query


@rule
def https_first(d):
    case, routers = d.case, d.case.site.routers
    location = d.skep.get("client.location", "")
    is_redirected = d.skep["outcome"] in [(301, None, False), (308, None, False)] and location.startswith("https://")
    # If Traefik redirects too, its router's middlewares have run, and skep's have not.
    is_redirected = is_redirected and (d.field == "outcome" or case.site.uses("redirectRegex", "redirectScheme"))
    is_redirected = is_redirected and (case.is_tls or case.profile != "redirecting")
    if case.is_tls:
        return is_redirected and case.is_from_front and case.header("x-forwarded-proto") == "http"
    lacks_certificate = d.is_refused(503) and any("HostRegexp" in router["rule"] for router in routers)
    # In the other sites, the routers for HTTP and HTTPS have the same allow list.
    is_restricted = case.site.name.startswith("random") and case.site.uses("ipAllowList", "ipWhiteList")
    is_protected = is_restricted or case.site.uses("basicAuth", "forwardAuth", "chain")
    return (is_redirected or lacks_certificate) and (has_https_only_rule(case.site) or is_protected)


@rule
def https_at_front(d):
    says_https = d.case.is_from_front and not d.case.is_tls and d.case.header("x-forwarded-proto") == "https"
    return says_https and has_https_only_rule(d.case.site) and d.may_follow_from_routing()


@rule
def redirect_port(d):
    is_redirected = d.field == "outcome" and d.theirs[0] in (301, 302, 307, 308) and not d.theirs[1]
    return is_redirected and d.case.is_tls and d.case.site.uses("redirectScheme") and re.search(":8[01]$", d.case.host)


@rule
def real_client(d):
    if not d.case.is_from_front:
        # The front's requests have used up this client's rate.
        return is_rate_difference(d)
    chain = d.case.header("x-forwarded-for").replace("::ffff:", "").replace(":4000", "")
    client = [FRONT, *(entry for entry in re.findall("[^, ]+", chain) if entry != FRONT)][-1]
    if d.case.site.name == "allow-front" and d.is_refused(403):
        # The list has only the front, and not its client.
        return client != FRONT
    is_client = d.is_in("(task|auth).x-real-ip|auth.x-forwarded-for") and d.ours == client
    is_scheme = d.field == "auth.x-forwarded-proto" and d.ours == d.case.header("x-forwarded-proto")
    is_secure = d.case.header("x-forwarded-proto") == "https"
    if d.field == "client.strict-transport-security":
        return (d.theirs if is_secure else d.ours) is None and d.case.header("x-forwarded-proto")
    return is_client or is_scheme or is_rate_difference(d)


# What the task and the authentication server receive


@rule
def target_spelling(d):
    if d.is_in("client:body|client.content-length") and "client.x-page" in d.skep:
        # An error page repeats its target, which may contain the request's URL.
        theirs, ours = (unquote(side["client:body"].partition("&url=")[2], "latin-1") for side in (d.traefik, d.skep))
        return theirs != ours and canonical(d.case, theirs) == canonical(d.case, ours)
    fields = "task:target|auth.x-forwarded-uri|(task|auth).x-replaced-path|client.location"
    return d.is_in(fields) and d.theirs and d.ours and canonical(d.case, d.theirs) == canonical(d.case, d.ours)


@rule
def added_headers(d):
    is_added = d.is_in("(task|auth).(accept-encoding|user-agent)") and d.theirs in ("gzip", "Go-http-client/1.1")
    is_filtered = d.field.startswith("auth") and "forward-filtered" in d.case.site.middlewares()
    is_added = is_added and (is_filtered or not d.case.header(d.field[5:]))
    return d.ours is None and (is_added or d.is_in("(task|auth).x-forwarded-server"))


@rule
def removed_headers(d):
    names = "forwarded|proxy|x_user|x_forwarded_for" + ("" if d.case.is_from_front else "|x-forwarded-email")
    return d.ours is None and d.is_in(f"(task|auth).({names})")


@rule
def joined_cookies(d):
    return d.is_in("(task|auth).cookie") and d.theirs and d.theirs.replace("\n", "; ") == d.ours


@rule
def request_trailers(d):
    return d.is_in("task.trailer|task:trailers") and d.case.trailers and not d.ours


@rule
def websocket_scheme(d):
    return d.is_in("(task|auth).x-forwarded-proto") and (d.theirs, d.ours) in [("ws", "http"), ("wss", "https")]


@rule
def proxy_authorization(d):
    return d.is_in("(task|auth).proxy-authorization") and d.ours == d.case.header("proxy-authorization")


@rule
def expect(d):
    if d.field == "client:interim":
        return "client.x-page" in d.skep and (d.theirs, d.ours) == ([(100, None)], [])
    if d.theirs is None:
        return d.field == "task.expect" and d.case.protocol == "h2"
    return d.ours is None and (d.field == "auth.expect" or d.field == "task.expect" and d.case.site.uses("buffering"))


@rule
def task_address(d):
    is_own_host = d.field == "task.host" and d.case.site.name == "own-host"
    return is_own_host and all(re.fullmatch(r"10\.[0-9.]+:8000", host) for host in (d.theirs, d.ours))


@rule
def auth_request(d):
    case = d.case
    if d.field == "outcome":
        return d.ours[1:] == (None, True) and case.is_from_front and case.header("x-forwarded-uri")
    is_added = d.theirs is None and d.is_in("auth.(x-real-ip|x-forwarded-port|x-replaced-path|te)")
    is_removed = d.ours is None and d.is_in("auth.(proxy-connection|trailer)")
    is_from_front = d.is_in("auth.x-forwarded-(email|prefix|port|uri|method)") and d.theirs == case.header(d.field[5:])
    return is_added or is_removed or is_from_front and case.is_from_front


# What the client receives


@rule
def redirect_form(d):
    if d.field == "outcome":
        return d.case.method == "HEAD" and (d.theirs[0], d.ours[0]) in [(307, 302), (308, 301)]
    if d.field != "client.location" or not d.theirs:
        return False
    location = re.sub(r"^https://([^/:]+?)\.*:?(?=/)", lambda origin: f"https://{origin[1].lower()}", d.theirs)
    return d.ours and canonical(d.case, location) == canonical(d.case, d.ours)


@rule
def auth_location(d):
    return d.field == "client.location" and d.theirs == f"http://site_app:9000{d.ours}"


@rule
def compression(d):
    if not d.case.site.uses("compress"):
        return False
    theirs, ours = (side.get("client.content-encoding") for side in (d.traefik, d.skep))
    if theirs in ("br", "zstd"):
        return d.is_in("client.content-(encoding|length)|client:body")
    is_left = not ours and d.case.header("x-reply") in ("image", "events", "untyped", "trailers")
    is_added = ours and d.case.header("accept-encoding") == "*"
    is_weakened = ours and d.field == "client.etag" and d.ours == f"W/{d.theirs}"
    return is_weakened or (is_left or is_added) and d.is_in("client.content-(encoding|length)")


@rule
def vary(d):
    if d.field != "client.vary":
        return False
    theirs, ours = set(d.theirs or []), set(d.ours or [])
    is_compressed = "client.content-encoding" in d.skep and d.case.header("x-reply") != "gzipped"
    encoding = {"accept-encoding"} if d.case.site.uses("compress") else set()
    origin = {"origin"} if has_cors(d.case) else set()
    return theirs - ours <= (set() if is_compressed else encoding) and ours - theirs <= encoding | origin


@rule
def cors(d):
    is_preflight = d.case.header("access-control-request-method")
    if d.field == "client.access-control-max-age":
        return is_preflight and (d.theirs, d.ours) == ("0", None)
    return is_preflight and d.field == "client.access-control-expose-headers" and d.theirs is None


@rule
def upgrade_headers(d):
    is_added = d.theirs is None and d.is_in(r"client\..*")
    return is_added and d.skep["client:status"] == 101 and d.case.site.uses("headers", "chain", "forwardAuth")


@rule
def response_trailers(d):
    is_unrequested = d.case.protocol != "h2" and not d.case.header("te")
    return d.field == "client:trailers" and is_unrequested and not d.ours


@rule
def held_responses(d):
    reply, site = d.case.header("x-reply"), d.case.site
    if d.field == "outcome":
        # Traefik's `retry` can leave a client waiting for 100.
        return d.theirs[0] == 0 and site.uses("retry") and d.case.header("expect")
    if reply in ("102", "103"):
        is_proxied = any(d.case.header(name) for name in ("x-forwarded-for", "x-forwarded-proto", "x-real-ip"))
        if is_proxied and d.case.protocol != "h2" and d.field == "client:interim":
            if d.ours == [entry for entry in d.theirs or [] if entry[0] == 100]:
                return True
        is_passed_on = d.field == "client:interim" and d.theirs == [it for it in d.ours if it[0] == 100]
        is_passed_on = is_passed_on or d.field == "client.link" and not d.ours
        return is_passed_on and site.uses("buffering", "errors", "retry")
    has_length = d.field == "client.content-length" and d.theirs is None
    return site.uses("buffering") and (has_length or d.field == "client.x-sum" and d.ours is None)


@rule
def error_page_headers(d):
    return d.field == "client.www-authenticate" and d.theirs is None and "client.x-page" in d.skep


@rule
def space_before_colon(d):
    return d.field == "client.x-spaced" and (d.theirs, d.ours) == (None, "1")


@rule
def own_responses(d):
    is_own = all("client.x-from-task" not in side and side["client:status"] >= 300 for side in (d.traefik, d.skep))
    return is_own and d.is_in("client:body|client.(content-length|content-type|x-content-type-options|x-retry-in)")


@rule
def sticky_cookie(d):
    def attributes(cookies):
        return sorted(re.sub("^task=[0-9a-f]+|; Secure", "", cookie) for cookie in (cookies or "").split("\n"))

    if d.field != "client.set-cookie" or d.case.site.name != "sticky":
        return False
    is_lost = d.traefik["client:interim"] and "task=" not in (d.theirs or "") and "task=" in (d.ours or "")
    return is_lost or attributes(d.theirs) == attributes(d.ours)
