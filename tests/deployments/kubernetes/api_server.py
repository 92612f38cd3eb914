"""A real Kubernetes API on loopback with the manifests applied. Nothing runs its pods."""

import contextlib
import json
import secrets
import ssl
import subprocess

from distroml.local_cluster import free_ports
from distroml.security.bootstrap import bootstrap
from tests.deployments.kubernetes.manifests import copy_with_secrets
from tests.deployments.kubernetes.support import WAIT_S, request, started, until
from tests.deployments.tools import program


class Api:
    """An administrator's access to an API server of our own."""

    def __init__(self, directory, port, ca=None, programs=None):
        self.directory, self.port, self.ca, self.programs = directory, port, ca, programs
        self.token = secrets.token_hex()
        self.kubeconfig = self.write_kubeconfig("admin", self.token)
        self.operator_kubeconfig = None
        self._tls = ca and ssl.create_default_context(cafile=ca)

    def ask(self, method, path, body=None):
        return request(self.port, self._tls, self.token, method, path, body)

    def __call__(self, method, path, body=None):
        status, answer = self.ask(method, path, body)
        assert status < 300, answer
        return answer

    def kubectl(self, *arguments):
        own = [f"--kubeconfig={self.kubeconfig}", f"--cache-dir={self.directory / 'cache'}"]
        command = [program("kubectl", self.programs), *own, *arguments]
        return subprocess.check_output(command, text=True, timeout=WAIT_S)

    def write_kubeconfig(self, user, token):
        cluster = {"server": f"{'https' if self.ca else 'http'}://127.0.0.1:{self.port}"}
        if self.ca:
            cluster["certificate-authority"] = str(self.ca)
        config = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": user, "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": user}}],
            "current-context": "test",
        }
        path = self.directory / f"{user}.kubeconfig"
        path.write_text(json.dumps(config))
        return path


@contextlib.contextmanager
def real_server(directory, executable):
    port, *ports = free_ports(3)
    clients, peers = (f"http://127.0.0.1:{one}" for one in ports)
    files = bootstrap(directory / "pki", {"api": ["127.0.0.1"]})
    pair = files.nodes["api"]
    api = Api(directory, port, files.ca, executable.parent)
    (directory / "tokens").write_text(f"{api.token},admin,1,system:masters\n")
    etcd = (
        program("etcd", executable.parent),
        f"--data-dir={directory / 'etcd'}",
        f"--listen-client-urls={clients}",
        f"--advertise-client-urls={clients}",
        f"--listen-peer-urls={peers}",
        f"--initial-advertise-peer-urls={peers}",
        f"--initial-cluster=default={peers}",
        "--unsafe-no-fsync",
    )
    flags = (
        f"--etcd-servers={clients}",
        "--bind-address=127.0.0.1",
        "--advertise-address=127.0.0.1",
        "--endpoint-reconciler-type=none",
        f"--secure-port={port}",
        f"--tls-cert-file={pair.certificate}",
        f"--tls-private-key-file={pair.private_key}",
        f"--token-auth-file={directory / 'tokens'}",
        "--authorization-mode=RBAC",
        "--service-cluster-ip-range=10.96.0.0/16",
        f"--service-account-issuer=https://127.0.0.1:{port}",
        f"--service-account-key-file={pair.certificate}",
        f"--service-account-signing-key-file={pair.private_key}",
    )
    with (
        (directory / "servers.log").open("w") as log,
        started(*etcd, stderr=log),
        started(executable, *flags, stderr=log),
    ):
        until(lambda: api.ask("GET", "/readyz")[0] == 200, f"the API server; see {log.name}")
        api.kubectl("apply", "--warnings-as-errors", "-k", copy_with_secrets(directory / "deploy"))
        until(lambda: api.ask("GET", "/apis/distroml.io/v1alpha1")[0] == 200, "TrainingJobs")
        token = api.kubectl("create", "token", "distroml-operator", "--namespace=distroml")
        api.operator_kubeconfig = api.write_kubeconfig("operator", token.strip())
        yield api
