"""Builds generated Dockerfiles with BuildKit and with skep, again after each edit, and compares the images.

usage: compare.py --work DIRECTORY --buildx PROGRAM --docker HOST --registry ADDRESS [--seeds FIRST-LAST | --only EXPRESSION] -- SKEP...

By default, the Dockerfiles together have every feature once. A seed gives one Dockerfile of random features, and random edits.
"""

import argparse
import atexit
import functools
import hashlib
import http.server
import io
import itertools
import os
import random
import re
import shutil
import subprocess
import sys
import tarfile
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import images
from features import FEATURES, Link, Mode

FEATURES_PER_DOCKERFILE = 8
PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
# Equal sizes and times are the hardest case for a cache, but BuildKit's file transfer takes them for an unchanged file.
FIRST_MTIME, MTIME_STEP = 1_000_000_000, 60
VERSIONS = ["1", "2"]


class Builder:
    """A client and its image store."""

    def __init__(self, name, client, build, environment):
        self.name, self.client, self.build_command, self.environment = name, client, build, environment

    def run(self, *arguments, data=None):
        result = subprocess.run([*self.client, *arguments], env=self.environment, input=data or b"", capture_output=True)
        assert result.returncode == 0, f"{self.name} {arguments}: {result.stderr.decode()}"
        return result.stdout

    def build(self, project, context):
        """The image, or the output of the failed build."""
        arguments, data = project.input(context)
        command = [*self.build_command, "--network=host", "-t", "result", *project.flags, *arguments]
        result = subprocess.run(command, env=self.environment, cwd=context, input=data, capture_output=True)
        return images.read(self.run("save", "result")) if result.returncode == 0 else result.stderr.decode()


class Project:
    """A Dockerfile of several features and its context. `versions` has the value of `{v}` for each feature."""

    def __init__(self, features, versions, values):
        self.features, self.versions, self.values = features, versions, values
        self.flags = [self.fill(feature, flag) for feature in features for flag in feature.flags]
        base = "".join(self.texts("base")) or "busybox"
        self.dockerfile = "\n".join([*self.texts("head"), *self.texts("stages"), f"FROM {base}", *self.texts("steps"), ""])

    def fill(self, feature, text):
        for name, value in (self.values | {"v": self.versions[feature.name]}).items():
            text = text.replace("{" + name + "}", value)
        return text.replace("%%", feature.name)

    def texts(self, part):
        return [self.fill(feature, getattr(feature, part)) for feature in self.features if getattr(feature, part)]

    def write(self, context, mtime):
        shutil.rmtree(context, ignore_errors=True)
        context.mkdir(parents=True)
        (context / "Dockerfile").write_text(self.dockerfile)
        if self.texts("ignore"):
            (context / ".dockerignore").write_text("\n".join(self.texts("ignore")))
        for feature in self.features:
            for name, content in feature.files.items():
                self.write_file(feature, context / self.fill(feature, name), content)
        for path in context.rglob("*"):
            os.utime(path, (mtime, mtime), follow_symlinks=False)

    def write_file(self, feature, path, content):
        path.parent.mkdir(parents=True, exist_ok=True)
        if isinstance(content, Link):
            path.symlink_to(self.fill(feature, content.target))
        elif isinstance(content, Mode):
            path.write_text(content.text)
            path.chmod(int(self.fill(feature, content.mode), 8))
        elif callable(content):
            path.write_bytes(content(self.versions[feature.name]))
        else:
            path.write_text(self.fill(feature, content))

    def input(self, context):
        """The last arguments of the build, and its standard input."""
        source = self.features[0].source
        return {
            "directory": (["."], b""),
            "file on stdin": (["-f", "-", "."], self.dockerfile.encode()),
            "only stdin": (["-"], self.dockerfile.encode()),
            "archive": (["-"], pack(context)),
            "git": ([self.fill(self.features[0], "{git}#v{v}")], b""),
            "url": ([f"{self.values['url']}/context.tgz"], b""),
        }[source]


def pack(context):
    output = io.BytesIO()
    with tarfile.open(fileobj=output, mode="w:gz") as packed:
        packed.add(context, ".")
    return output.getvalue()


def deal_all():
    """Distributes all features over Dockerfiles."""
    groups = []
    for feature in FEATURES:
        if groups and fits(feature, groups[-1]):
            groups[-1].append(feature)
        else:
            groups.append([feature])
    return groups


def fits(feature, group):
    if len(group) == FEATURES_PER_DOCKERFILE or feature.alone or group[0].alone:
        return False
    return not (feature.base and any(other.base for other in group))


def edit_all(features):
    """The versions of the features in each build. After a step that has changed, all steps run again, so the last feature changes first."""
    names = [feature.name for feature in features]
    return [{name: VERSIONS[name in names[start:]] for name in names} for start in sorted({len(names), len(names) // 2, 0}, reverse=True)]


def generate(seed):
    """Some features, and their versions before and after an edit of one or two."""
    generator = random.Random(seed)
    first, *others = generator.sample(FEATURES, generator.randint(2, 4))
    features = [first]
    features.extend(feature for feature in others if fits(feature, features))
    before = {feature.name: generator.choice(VERSIONS) for feature in features}
    edits = {feature.name: VERSIONS[before[feature.name] == "1"] for feature in generator.choices(features, k=2)}
    return features, [before, before | edits]


class Comparison:
    def __init__(self, options):
        self.work = options.work
        self.served = self.work / "served"
        self.served.mkdir(parents=True)
        environment = {"PATH": PATH, "HOME": str(self.work), "BUILD_SECRET": "from a variable"}
        docker = environment | {"DOCKER_HOST": options.docker}
        self.reference = Builder("BuildKit", ["docker"], [options.buildx, "build", "--provenance=false"], docker)
        self.skep = Builder("skep", options.skep, [*options.skep, "build"], os.environ | environment)
        handler = type("Quiet", (http.server.SimpleHTTPRequestHandler,), {"log_message": lambda *_: None})
        server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(handler, directory=self.served))
        threading.Thread(target=server.serve_forever, daemon=True).start()
        key = self.work / "key"
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True, env=environment)
        architecture = self.reference.run("version", "--format", "{{.Server.Arch}}").decode().strip()
        url = f"http://127.0.0.1:{server.server_port}"
        self.values = {"url": url, "git": self.serve_repository(environment), "key": str(key), "arch": architecture}
        self.mtimes = itertools.count(FIRST_MTIME, MTIME_STEP)
        self.compared = 0
        self.prepare_images(options.registry)

    def serve_repository(self, environment):
        """Starts a Git server, whose repository has a tag for each version. Returns its URL."""
        script = """git init -qb main repository && cd repository && mkdir sub && echo a >sub/a && chmod 700 sub/a && ln -s sub/a link
            printf 'FROM busybox\\nCOPY . /context\\n' >Dockerfile
            for v in 1 2; do echo $v >version; git add .; git -c user.name=test -c user.email=test@test commit -qm $v; git tag v$v; done"""
        subprocess.run(["sh", "-ec", script], cwd=self.work, check=True, env=environment)
        command = ["git", "daemon", "--export-all", "--listen=127.0.0.1", f"--base-path={self.work}"]
        atexit.register(subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL).terminate)
        return "git://127.0.0.1/repository"

    def prepare_images(self, registry):
        """Fills the registry, and prepares the two versions of the local image that hides one of them."""

        def build(name, steps):
            self.reference.run("build", "--network=none", "-t", name, "-", data=f"FROM busybox\n{steps}".encode())

        for name, steps in {
            "shadowed": "RUN echo registry >/origin",
            "remote": "RUN echo remote >/origin",
            "volumes": "RUN mkdir /data && echo old >/data/old\nVOLUME /data",
            "configured": 'ENV OWN=image\nSHELL ["/bin/ash", "-c"]\nWORKDIR /home\nHEALTHCHECK CMD true\nEXPOSE 1\nLABEL own=1',
            "triggers": "ONBUILD COPY trigger.txt /\nONBUILD RUN cp /trigger.txt /triggered",
        }.items():
            build(f"{registry}/library/{name}", steps)
            self.reference.run("push", f"{registry}/library/{name}")
        for version in VERSIONS:
            build(f"local:{version}", f"RUN echo local {version} >/origin")
        self.skep.run("load", data=self.reference.run("save", "local"))

    def check(self, features, builds, unique):
        """Builds one Dockerfile in each of its versions. Returns the faults."""
        context = self.work / "contexts" / unique
        for number, versions in enumerate(builds):
            # The served file and the local base image change with the first feature.
            shared, mtime = versions[features[0].name], next(self.mtimes)
            checksum = "sha256:" + hashlib.sha256(shared.encode()).hexdigest()
            project = Project(features, versions, self.values | {"unique": unique, "checksum": checksum})
            project.write(context, mtime)
            for name, content in {"file": shared.encode(), "context.tgz": pack(context)}.items():
                (self.served / name).write_bytes(content)
                os.utime(self.served / name, (mtime, mtime))

            def build(builder):
                if "shadowed" in repr([project.dockerfile, project.flags]):
                    builder.run("tag", f"local:{shared}", "shadowed")
                return builder.build(project, context)

            with ThreadPoolExecutor() as pool:
                expected, result = pool.map(build, [self.reference, self.skep])
            self.compared += 1
            outputs = {"BuildKit": expected, "skep": result}
            faults = [f"{name} fails: {output[-400:]}" for name, output in outputs.items() if isinstance(output, str)]
            if faults := faults or images.differences(expected, result):
                return [f"in build {number + 1}:", *faults, project.dockerfile]
        shutil.rmtree(context)
        return []


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--work", type=Path, required=True)
    for name in ["--buildx", "--docker", "--registry"]:
        parser.add_argument(name, required=True)
    parser.add_argument("--seeds", help="a range, such as 1-100")
    parser.add_argument("--only", help="build each feature whose name matches this expression, alone")
    parser.add_argument("skep", nargs="+")
    options = parser.parse_args()
    if options.seeds:
        first, _, last = options.seeds.partition("-")
        cases = {f"seed{seed}": generate(seed) for seed in range(int(first), int(last or first) + 1)}
    else:
        groups = [[feature] for feature in FEATURES if re.fullmatch(options.only, feature.name)] if options.only else deal_all()
        cases = {f"project{number}": (features, edit_all(features)) for number, features in enumerate(groups)}
    comparison = Comparison(options)
    failed = 0
    with open(options.work / "progress", "w", buffering=1) as progress:
        for name, (features, builds) in cases.items():
            faults = comparison.check(features, builds, name)
            failed += bool(faults)
            report = "\n    ".join([" ".join(["FAIL" if faults else "ok  ", name, *(feature.name for feature in features)]), *faults])
            print(report, file=progress)
            if faults:
                print(report, flush=True)
    print(f"{len(cases)} Dockerfiles, {comparison.compared} images compared, {failed} failed")
    sys.exit(1 if failed or not cases else 0)


if __name__ == "__main__":
    main()
