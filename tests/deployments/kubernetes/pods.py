"""Pods without Kubernetes: Linux namespaces on a bridge that is in a namespace of its own.

A node gets the manifests' arguments, variables and Secrets; only the mount points differ. A file
that is mounted over /etc/hosts is the cluster's DNS.
"""

import contextlib
import ctypes
import itertools
import os
import shutil
import signal
import ssl
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import yaml

from tests.deployments.kubernetes.manifests import (
    arguments_and_variables,
    copy_with_secrets,
    pod_spec,
    secrets_in,
)
from tests.deployments.kubernetes.support import WAIT_S, request, started
from tests.deployments.tools import program

UNSHARE = ("unshare", "--fork", "--kill-child", "--pid", "--mount-proc", "--uts")
PREPARE = 'mount --bind "$0" /etc/hosts && mount -t tmpfs shm /dev/shm && hostname "$POD_NAME"'


class Pods(contextlib.ExitStack):
    def __init__(self, directory):
        super().__init__()
        self.directory = directory
        self.addresses, self._networks, self._processes = {}, {}, {}
        self._numbers = itertools.count(10)
        self._secrets = copy_with_secrets(directory / "deploy") / "secrets"
        self._tls = ssl.create_default_context(cafile=self._secrets / "ca.crt")
        self._tls.check_hostname = False
        self._switch = self._new_network()
        _ip(self._switch, "link add lan type bridge", "link set lan up")

    def start(self, name):
        """With a new address each time, and the volume that it had."""
        self._connect(name)
        spec, root = _spec_of(name), self.directory / name
        self._mount_secret(spec["volumes"][0], root / "etc/distroml")
        (container,) = spec["containers"]
        arguments, variables = arguments_and_variables(container, name, self.addresses[name])
        for path in (mount["mountPath"] for mount in container["volumeMounts"]):
            if path.endswith("/distroml"):
                arguments = [one.replace(f"={path}", f"={root}{path}") for one in arguments]
        node = started(
            *("nsenter", f"--net={self._networks[name]}", *UNSHARE),
            *("sh", "-c", f'{PREPARE} && exec "$@"', self.directory / "hosts"),
            *(sys.executable, "-m", "distroml.node", *arguments),
            env=os.environ | variables | {"DISTROML_NODE_TIMEOUT_MS": "10000"},  # for busy machines
        )
        self._processes[name] = self.enter_context(node)

    def stop(self, name, number=signal.SIGTERM):
        process = self._processes.pop(name)
        children = Path(f"/proc/{process.pid}/task/{process.pid}/children")
        os.kill(int(children.read_text()), number)
        process.wait(WAIT_S)
        _ip(self._networks[name], "link delete eth0")

    def is_ready(self, name):
        probe = _spec_of(name)["containers"][0]["readinessProbe"]["httpGet"]
        return self._request(name, "", "GET", probe["path"])[0] == 200

    def ask(self, name, method, path, body=None, **headers):
        """As an admin whom the Service has led to this pod."""
        token = (self._secrets / "admin-token").read_text().strip()
        headers["Host"] = "distroml.distroml.svc:8101"
        return self._request(name, token, method, path, body, **headers)

    def _request(self, name, *arguments, **headers):
        def inside():
            with open(self._networks[name]) as namespace:
                assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
            return request(8101, self._tls, *arguments, **headers)

        with ThreadPoolExecutor(1) as thread:  # only that thread enters the pod's network
            return thread.submit(inside).result()

    def _new_network(self):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        holder = self.enter_context(
            started("unshare", "--net", "sh", "-c", "echo; read _", **pipes)
        )
        assert holder.stdout.readline()
        return f"/proc/{holder.pid}/ns/net"

    def _connect(self, name):
        number = next(self._numbers)
        network = self._networks[name] = self._new_network()
        address = self.addresses[name] = f"10.99.0.{number}"
        pair = f"link add v{number} type veth peer name eth0 netns {network}"
        _ip(self._switch, pair, f"link set v{number} master lan up")
        _ip(network, f"address add {address}/24 dev eth0", "link set eth0 up", "link set lo up")
        lines = (f"{at} {pod}.distroml-nodes {pod}\n" for pod, at in self.addresses.items())
        (self.directory / "hosts").write_text("127.0.0.1 localhost\n" + "".join(lines))

    def _mount_secret(self, volume, directory):
        made = yaml.safe_load((self._secrets / "kustomization.yaml").read_text())["secretGenerator"]
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(parents=True)
        files, (mode, secrets) = {one["name"]: one["files"] for one in made}, secrets_in(volume)
        for name in (name for secret in secrets for name in files[secret]):
            os.chmod(shutil.copy(self._secrets / name, directory), mode)


def _spec_of(name):
    return pod_spec("StatefulSet", name.rpartition("-")[0])


def _ip(network, *commands):
    command = ["nsenter", f"--net={network}", program("ip"), "-batch", "-"]
    subprocess.run(command, input="\n".join(commands), text=True, check=True)
