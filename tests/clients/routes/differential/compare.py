"""Turns an exchange into named fields, and compares those of the two proxies."""

import gzip
import re
from collections import Counter

from task import digest
from tolerated import RULES, Difference

# These describe the connection or the moment. The client's parser checks the framing.
UNCOMPARED = ["client.date", "client.connection", "client.transfer-encoding", "task.x-case", "auth.x-case"]


def header_fields(prefix, headers):
    fields = {}
    for name, value in headers:
        key = f"{prefix}.{name}"
        fields[key] = f"{fields[key]}\n{value}" if key in fields else value
    return fields


def observe(response, received):
    """`PARTY.NAME` is a header that the client, the task or the authentication server got. `PARTY:PART` is the rest."""
    fields = header_fields("client", response.headers)
    body = response.body
    if fields.get("client.content-encoding") == "gzip" and response.is_complete:
        body = gzip.decompress(body)
    if "client.vary" in fields:
        fields["client.vary"] = sorted(set(re.findall(r"[\w*-]+", fields["client.vary"].lower())))
    if fields.get("client.content-encoding") or (fields.get("client.content-length") == "0" and not body):
        fields.pop("client.content-length", None)
    if "client.retry-after" in fields:
        # In hours, the period of the rate limits.
        fields["client.retry-after"] = round(int(fields["client.retry-after"]) / 3600)
    fields["client:status"] = response.status
    fields["client:body"] = digest(body) if response.is_complete else None
    fields["client:trailers"] = list(response.trailers)
    interim = [(status, dict(headers).get("link")) for status, headers in response.interim]
    # Traefik sends 100 once or twice, by chance.
    fields["client:interim"] = interim[1:] if interim[:2] == [(100, None)] * 2 else interim
    for party in ["task", "auth"]:
        parts = dict(received.get(party, {}))
        fields.update(header_fields(party, parts.pop("headers", [])))
        fields.update({f"{party}:{name}": value for name, value in parts.items()})
    fields["outcome"] = (response.status, fields.get("task:port"), "auth:port" in fields)
    return {name: value for name, value in fields.items() if name not in UNCOMPARED}


def is_admitted(fields):
    return "task:port" in fields


def is_unauthorised(fields):
    status = fields["client:status"]
    is_sent_to_login = status == 302 and "client.x-from-task" in fields
    return not is_admitted(fields) and (status in (401, 403) or is_sent_to_login)


def differences(case, traefik, skep):
    names = ["outcome"] if traefik["outcome"] != skep["outcome"] else sorted({*traefik, *skep})
    return [Difference(case, name, traefik, skep) for name in names if traefik.get(name) != skep.get(name)]


def must_be_served(case):
    """Whether the site has to pass some request on. Otherwise two broken configurations would agree."""
    needs_front = case.site.name.startswith(("allow-depth", "allow-excluded"))
    return not case.site.name.startswith("random") and (case.profile == "front" or not needs_front)


def report(exchanges):
    counts, tolerated, admitted, unexplained = Counter(), dict.fromkeys(RULES, 0), [], []
    unserved = {case.site.name for case, _, _ in exchanges if must_be_served(case)}
    for case, traefik, skep in exchanges:
        counts["requests"] += 1
        counts["served"] += is_admitted(traefik) and is_admitted(skep)
        counts["unauthorised"] += is_unauthorised(traefik) and is_unauthorised(skep)
        if is_admitted(traefik) and is_admitted(skep):
            unserved.discard(case.site.name)
        for difference in differences(case, traefik, skep):
            # No rule can excuse this.
            if is_unauthorised(traefik) and is_admitted(skep):
                admitted.append(str(difference))
            elif rules := [name for name, applies in RULES.items() if applies(difference)]:
                for name in rules:
                    tolerated[name] += 1
            else:
                unexplained.append(str(difference))
    lists = {"admitted": admitted, "unexplained": unexplained, "unserved": sorted(unserved)}
    return {"counts": counts, "tolerated": tolerated, **lists}
