"""The services of the compose file, as their user reaches them."""

import json
from urllib.parse import urlencode

import yaml

from tests.deployments.containers.podman import OWN_CGROUP, until
from tests.deployments.tools import ROOT, program

COMPOSE_FILE = "deploy/compose/compose.yaml"
SERVICES = yaml.safe_load((ROOT / COMPOSE_FILE).read_text())["services"]
NODE_PORTS = {"a": 8101, "b": 8102, "c": 8103}
SECRETS = "/run/secrets/distroml"
UP_LIMIT_S = 600


def container(service):
    return f"distroml_{service}_1"


class Stack:
    def __init__(self, podman, checkout):
        self.podman = podman
        self._compose = (
            program("podman-compose"),
            f"--file={checkout / COMPOSE_FILE}",
            f"--podman-run-args={' '.join(OWN_CGROUP)}",
        )
        self._curl = (program("curl"), "--silent", "--noproxy", "*", "--max-time", "60")
        self._authority = podman.directory / "ca.crt"
        self._header = podman.directory / "authorization"

    def compose(self, *words):
        return self.podman.on_host("env", "SLOTS=1", *self._compose, *words, limit_s=UP_LIMIT_S)

    def up(self):
        done = self.compose("up", "--detach", "--no-build")
        # podman-compose ends with 0 whatever becomes of the containers.
        assert "unable to start" not in done.stderr, done.stderr
        assert "is configured" in self.podman("logs", container("configure"))

    def log_in(self):
        self._authority.write_text(self.secret("a", "ca.crt"))
        self._header.write_text(f"Authorization: Bearer {self.secret('a', 'admin-token')}")

    def cli(self, *words):
        run = ("--profile=cli", "run", "--rm", "-T", "cli")
        return json.loads(self.compose(*run, *words, "--json", "--timeout=120").stdout)

    def inside(self, service, *words, **options):
        return self.podman("exec", container(service), *words, **options)

    def secret(self, service, name):
        return self.inside(service, "cat", f"{SECRETS}/{name}")

    def curl(self, url, *options):
        words = (*self._curl, "--cacert", self._authority, *options, url)
        return self.podman.on_host(*words, check=False).stdout

    def get(self, path, node="a"):
        """The answer at a node's published port, once there is one."""
        url = f"https://localhost:{NODE_PORTS[node]}{path}"
        return json.loads(until(lambda: self.curl(url, "--fail", f"-H@{self._header}"), url))

    def address(self, service):
        template = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}"
        return self.podman("inspect", f"--format={template}", container(service))

    def promql(self, query):
        url = f"http://{self.address('prometheus')}:9090/api/v1/query?{urlencode({'query': query})}"
        return json.loads(until(lambda: self.curl(url, "--fail"), url))["data"]["result"]

    def sql(self, query):
        return self.inside("postgres", "psql", "-U", "distroml", "-Atc", query, check=False)
