"""The steps of the differential test, which tests/tests/e2e/routes/differential/mod.rs runs.

main.py write DIRECTORY PROFILE SEED            writes Traefik's files, and a stack file with the labels
main.py compare DIRECTORY PROFILE SEED ADDRESS  sends the requests to both proxies, and prints a report in JSON
"""

import json
import sys
import time
from collections import defaultdict
from dataclasses import replace
from pathlib import Path
from random import Random

import cases
import compare
import sites
import wire
from middlewares import OFFICE

PORTS = {"traefik": (8080, 8443), "skep": (80, 443)}


def write(directory, profile, all_sites):
    labels = sites.labels([*all_sites, sites.ready_site(profile)])
    deploy = {"labels": {key: value.replace("$", "$$") for key, value in labels.items()}}
    files = {
        "static": sites.static_configuration(profile),
        "dynamic": sites.dynamic_configuration(),
        "labels": {"services": {"app": {"deploy": deploy}}},
    }
    (directory / profile).mkdir(exist_ok=True)
    for name, content in files.items():
        (directory / profile / f"{name}.yaml").write_text(json.dumps(content, indent=1))


def wait_ready(address, profile, proxy):
    site, deadline = sites.ready_site(profile), time.monotonic() + 180
    case = cases.Case(profile, site, "https", OFFICE, site.host, site.host, "/public")
    while time.monotonic() < deadline:
        try:
            if (last := wire.send(case, address, PORTS[proxy])).status == 200:
                return
        except OSError as error:
            last = error
        time.sleep(0.2)
    sys.exit(f"{proxy} does not serve {site.host}: {last}")


def exchange_all(directory, address, all_cases):
    """Returns each case with the fields of Traefik's exchange and of skep's."""
    log, responses, received = directory / "requests.log", {}, defaultdict(lambda: defaultdict(dict))
    log.write_text("")
    for number, case in enumerate(all_cases):
        for proxy, ports in PORTS.items():
            key = f"{proxy}-{number}"
            responses[key] = wire.send(replace(case, headers=[("X-Case", key), *case.headers]), address, ports)
    for key, party, parts in map(json.loads, log.read_text().splitlines()):
        assert key or party == "pages", f"a request has lost its X-Case header: {parts}"
        received[key][party].update(parts)
    fields = {key: compare.observe(response, received[key]) for key, response in responses.items()}
    return [(case, *(fields[f"{proxy}-{number}"] for proxy in PORTS)) for number, case in enumerate(all_cases)]


def main(action, directory, profile, seed, address=None):
    random = Random(f"{profile} {seed}")
    all_sites = sites.generate(random, profile)
    if action == "write":
        return write(Path(directory), profile, all_sites)
    for proxy in PORTS:
        wait_ready(address, profile, proxy)
    all_cases = [case for site in all_sites for case in cases.generate(random, profile, site)]
    print(json.dumps(compare.report(exchange_all(Path(directory), address, all_cases))))


if __name__ == "__main__":
    main(*sys.argv[1:])
