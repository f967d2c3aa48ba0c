"""docker-py as its users have it: most of its high-level objects, and some of what only the low-level client does.

Run with the address of the lab's registry, and with what the names of all objects are to begin with. A manager is asked for
what only a swarm has."""

import io
import sys
import tarfile
import time

import docker
from docker.errors import APIError, ContainerError, NotFound
from docker.types import (
    ConfigReference, Healthcheck, IPAMConfig, IPAMPool, LogConfig, Mount, Resources, SecretReference, ServiceMode, Ulimit)

registry, me = sys.argv[1:]
# Nobody else's who does the same at the same time.
subnet = f"10.67.{sum(me.encode()) % 256}."
client = docker.from_env()


def wait(what, condition):
    for _ in range(600):
        if found := condition():
            return found
        time.sleep(0.1)
    raise AssertionError(f"waited for {what}")


def is_healthy(container):
    container.reload()
    return container.attrs["State"]["Health"]["Status"] == "healthy"


def archive(name, data):
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as tar:
        info = tarfile.TarInfo(name)
        info.size = len(data)
        tar.addfile(info, io.BytesIO(data))
    return packed.getvalue()


def system():
    assert client.ping() is True
    assert client.version()["MinAPIVersion"] == "1.24"
    assert client.info()["OSType"] == "linux"
    assert {"Images", "Volumes"} <= client.df().keys()


def runs():
    assert client.containers.run("busybox", "echo hello", remove=True) == b"hello\n"
    assert client.containers.run("busybox", ["sh", "-c", "echo no >&2"], stderr=True, remove=True) == b"no\n"
    try:
        client.containers.run("busybox", ["sh", "-c", "echo why >&2; exit 3"], remove=True)
    except ContainerError as error:
        assert error.exit_status == 3 and b"why" in error.stderr, error
    else:
        raise AssertionError("a program that fails")
    try:
        client.containers.run("nobody/has:this")
    except NotFound:
        pass
    else:
        raise AssertionError("an image that nobody has")


def container():
    volume = client.volumes.create(me, labels={me: "1"})
    network = client.networks.create(
        me, driver="bridge", labels={me: "1"}, check_duplicate=True,
        ipam=IPAMConfig(pool_configs=[IPAMPool(subnet=f"{subnet}0/24", gateway=f"{subnet}1")]))
    made = client.containers.run(
        "nginx", name=me, detach=True, network=me, ports={"80/tcp": None}, environment={"A": "b"},
        labels={me: "1"}, mem_limit="64m", cap_drop=["MKNOD"], sysctls={"net.core.somaxconn": "100"},
        ulimits=[Ulimit(name="nofile", soft=1000, hard=2000)], log_config=LogConfig(type="json-file", config={"max-size": "1m"}),
        mounts=[Mount("/data", me, type="volume"), Mount("/scratch", None, type="tmpfs", tmpfs_size=1 << 20)],
        healthcheck=Healthcheck(test=["CMD", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1/"], interval=500_000_000),
        restart_policy={"Name": "on-failure", "MaximumRetryCount": 2}, extra_hosts={"other": "10.1.2.3"}, tty=False)
    try:
        assert client.containers.list(filters={"label": f"{me}=1"}) == [made]
        wait("health", lambda: is_healthy(made))
        assert made.status == "running" and int(made.ports["80/tcp"][0]["HostPort"]) > 0, made.ports
        assert made.attrs["NetworkSettings"]["Networks"][me]["IPAddress"].startswith(subnet)
        assert [found.name for found in client.networks.list(names=[me], greedy=True)[0].containers] == [me]

        code, output = made.exec_run(["sh", "-c", "echo $A; ulimit -n; echo no >&2; exit 4"], demux=True)
        assert (code, output) == (4, (b"b\n1000\n", b"no\n")), (code, output)
        assert made.exec_run("grep other /etc/hosts").output == b"10.1.2.3\tother\n"
        _, pieces = made.exec_run(["sh", "-c", "echo 1; echo 2"], stream=True)
        assert b"".join(pieces) == b"1\n2\n"
        _, socket = made.exec_run("cat", stdin=True, tty=True, socket=True)
        raw = getattr(socket, "_sock", socket)
        raw.sendall(b"typed\n")
        # An echo may come letter by letter.
        said = b""
        while len(said) < len(b"typed") and (more := raw.recv(100)):
            said += more
        assert said.startswith(b"typed"), said
        socket.close()

        assert made.put_archive("/data", archive("file", b"kept"))
        stream, stat = made.get_archive("/data/file")
        packed = tarfile.open(fileobj=io.BytesIO(b"".join(stream)))
        assert (stat["name"], stat["size"], packed.extractfile("file").read()) == ("file", 4, b"kept")
        assert any(change["Path"] == "/run/nginx.pid" for change in made.diff())

        assert made.stats(stream=False)["memory_stats"]["limit"] == 64 << 20
        assert next(made.stats(decode=True))["name"] == f"/{me}"
        assert any("nginx" in " ".join(process) for process in made.top()["Processes"])
        wait("a visit on the log", lambda: b"GET / HTTP" in made.logs(stdout=True, tail=5))
        assert b"GET / HTTP" in next(made.logs(stream=True, follow=True))
        made.update(mem_limit="96m", memswap_limit="96m")
        made.pause()
        made.unpause()
        made.rename(f"{me}-2")
        other = client.containers.run("busybox", "sleep 1000", name=f"{me}-other", detach=True)
        network.connect(other, aliases=["friend"])
        assert made.exec_run("ping -c 1 friend").exit_code == 0
        network.disconnect(other)
        other.remove(force=True)
        made.restart(timeout=5)
        # Before it minds its signals, it would have to be killed.
        wait("health again", lambda: is_healthy(made))
        made.stop(timeout=60)
        assert made.wait()["StatusCode"] == 0
    finally:
        made.remove(force=True)
        network.remove()
        volume.remove()
    try:
        client.containers.get(me)
    except NotFound:
        pass
    else:
        raise AssertionError("a container that is gone")


def images():
    pulled = client.images.pull("busybox", tag="1.28.3")
    assert "busybox:1.28.3" in pulled.tags, pulled.tags
    name = f"{registry}/{me}/box"
    assert pulled.tag(name, "1")
    steps = list(client.images.push(name, tag="1", stream=True, decode=True, auth_config={"username": "a", "password": "b"}))
    assert any("digest: sha256:" in step.get("status", "") for step in steps), steps
    assert client.images.get_registry_data(f"{name}:1").id.startswith("sha256:")
    saved = b"".join(client.images.get(f"{name}:1").save(named=f"{name}:1"))
    client.images.remove(f"{name}:1")
    assert f"{name}:1" in client.images.load(saved)[0].tags
    client.images.remove(f"{name}:1", force=True)
    assert client.images.list(name="busybox") and pulled.history()

    dockerfile = b"FROM busybox:1.28.3\nRUN echo built >/word\nCMD cat /word\n"
    built, log = client.images.build(fileobj=archive("Dockerfile", dockerfile), custom_context=True, tag=f"{me}-built", rm=True)
    assert any("Successfully built" in step.get("stream", "") for step in log)
    assert client.containers.run(built, remove=True) == b"built\n"
    client.images.remove(f"{me}-built")
    made = client.containers.create("busybox", "true")
    committed = made.commit(f"{me}-committed", tag="1", changes="CMD echo committed")
    made.remove()
    assert client.containers.run(committed, remove=True) == b"committed\n"
    client.images.remove(f"{me}-committed:1")


def events():
    since = int(time.time())
    live = client.events(decode=True, since=since, filters={"container": f"{me}-event"})
    client.containers.run("busybox", "true", name=f"{me}-event", remove=True)
    seen = []
    for event in live:
        seen.append(event["Action"])
        if event["Action"] == "destroy":
            break
    live.close()
    assert [action for action in seen if action in ("create", "start", "die")] == ["create", "start", "die"], seen


def refusals():
    for wrong in (lambda: client.api.create_container("busybox", "true", host_config={"Memory": 1}),
                  lambda: client.api.inspect_container("nobody"),
                  lambda: client.services.list()):
        try:
            wrong()
        except APIError as error:
            assert error.explanation, error
        else:
            raise AssertionError("what cannot be is done")


def labelled(name):
    """A node is read and written back, which is refused where the managers have noted something of it meanwhile."""
    [node] = client.nodes.list(filters={"name": name})
    spec = node.attrs["Spec"]
    try:
        assert node.update({**spec, "Labels": {**(spec.get("Labels") or {}), me: "1"}})
    except APIError as error:
        if "update out of sequence" not in error.explanation:
            raise
        return None
    return node


def swarm():
    assert client.swarm.attrs["JoinTokens"]["Worker"].startswith("SWMTKN-1-")
    node = wait("a node that nobody else changes", lambda: labelled(client.info()["Name"]))

    labels = {me: "1"}
    secret = client.secrets.create(name=me, data=b"a secret, ", labels=labels)
    config = client.configs.create(name=me, data=b"a config, ", labels=labels)
    for kind, made in ((client.secrets, secret), (client.configs, config)):
        assert [found.id for found in kind.list(filters={"label": me})] == [made.id] and kind.get(made.id).name == me
    where, here = "NODE={{.Node.Hostname}}", [f"node.labels.{me} == 1"]
    script = "echo $(cat /run/secrets/word /settings) $WORD at $NODE; exec sleep 1000"
    service = client.services.create(
        "busybox", ["sh", "-c", script], name=me, labels=labels, env=[where, "WORD=one"], init=True,
        mode=ServiceMode("replicated", replicas=2), constraints=here,
        resources=Resources(mem_limit=64 << 20), secrets=[SecretReference(secret.id, me, filename="word")],
        configs=[ConfigReference(config.id, me, filename="/settings")])
    said = f"a secret, a config, %s at {client.info()['Name']}\n".encode()
    wait("both tasks", lambda: b"".join(service.logs(stdout=True)) == said % b"one" * 2)
    assert client.services.list(filters={"label": me}) == [service]
    assert "Reservations" not in service.attrs["Spec"]["TaskTemplate"]["Resources"], service.attrs
    assert service.scale(1)
    service.reload()
    # An update keeps what it does not name, but for where tasks may run.
    service.update(env=[where, "WORD=two"], constraints=here)
    wait("another task", lambda: said % b"two" in b"".join(service.logs(stdout=True)))
    [task] = service.tasks(filters={"desired-state": "running"})
    assert (task["NodeID"], task["ServiceID"]) == (node.id, service.id), task
    for made in (service, secret, config):
        made.remove()
    assert client.services.list(filters={"label": me}) == []
    # Ansible names every network by its id.
    host = client.networks.get("host").id
    bare = client.services.create("busybox", mode=ServiceMode("replicated", replicas=0), networks=[host])
    assert bare.attrs["Spec"]["TaskTemplate"]["Networks"] == [{"Target": "host"}], bare.attrs
    bare.remove()


is_manager = client.info()["Swarm"]["ControlAvailable"]
for part in (system, swarm) if is_manager else (system, runs, container, images, events, refusals):
    part()
    print(part.__name__, "ok")
