"""Reads the archive that `save` writes, and lists how two images differ."""

import hashlib
import io
import json
import posixpath
import tarfile

WHITEOUT = ".wh."
OPAQUE = ".wh..wh..opq"
CONFIG_KEYS = "User ExposedPorts Env Entrypoint Cmd Volumes WorkingDir Labels StopSignal Healthcheck Shell OnBuild".split()


def read(archive):
    """An image as one dictionary, whose keys are paths and fields of the configuration."""
    with tarfile.open(fileobj=io.BytesIO(archive)) as saved:
        manifest = json.load(saved.extractfile("manifest.json"))[0]
        document = json.load(saved.extractfile(manifest["Config"]))
        files = {}
        for layer in manifest["Layers"] or []:
            apply_layer(files, saved.extractfile(layer).read())
    return describe_files(files) | describe_config(document)


def apply_layer(files, layer):
    with tarfile.open(fileobj=io.BytesIO(layer)) as entries:
        members = [(posixpath.normpath("/" + entry.name.lstrip("/")), entry) for entry in entries]
        for path, entry in members:
            directory, name = posixpath.split(path)
            if name == OPAQUE:
                remove_below(files, directory)
            elif name.startswith(WHITEOUT) or (path in files and not entry.isdir()):
                removed = posixpath.join(directory, name.removeprefix(WHITEOUT))
                files.pop(removed, None)
                remove_below(files, removed)
        for path, entry in members:
            if entry.islnk():
                files[path] = files[posixpath.normpath("/" + entry.linkname.lstrip("/"))]
            elif path != "/" and not posixpath.basename(path).startswith(WHITEOUT):
                content = entries.extractfile(entry).read() if entry.isfile() else entry.linkname.encode()
                shown = content if len(content) < 400 else hashlib.sha256(content).hexdigest()
                kind = "file" if entry.isfile() else "directory" if entry.isdir() else f"type {entry.type.decode()}"
                # A list, because hard links are recognized by its identity.
                files[path] = [f"{kind} {entry.mode & 0o7777:o} {entry.uid}:{entry.gid} {shown!r}"]


def remove_below(files, directory):
    for path in [path for path in files if path.startswith(directory.rstrip("/") + "/")]:
        del files[path]


def describe_files(files):
    first_names = {}
    described = {}
    for path, inode in sorted(files.items()):
        first_name = first_names.setdefault(id(inode), path)
        described[path] = inode[0] if first_name == path else f"hard link to {first_name}"
    return described


def describe_config(document):
    config = {key: document["config"].get(key) or None for key in CONFIG_KEYS}
    # These spellings have the same meaning.
    config["WorkingDir"] = posixpath.normpath(config["WorkingDir"] or "/")
    variables = dict(variable.partition("=")[::2] for variable in config.pop("Env") or [])
    labels = config.pop("Labels") or {}
    config |= {f"Env {name}": value for name, value in variables.items()}
    config |= {f"Label {name}": value for name, value in labels.items()}
    return config | {key: document.get(key) or None for key in ["author", "architecture", "os"]}


def differences(expected, actual):
    keys = sorted(key for key in expected.keys() | actual.keys() if expected.get(key) != actual.get(key))
    return [f"{key}: BuildKit {expected.get(key)!r}, skep {actual.get(key)!r}" for key in keys]
