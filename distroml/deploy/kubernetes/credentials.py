"""The Secrets of the manifests, as a directory for kustomize.

Kustomize names a generated Secret after its contents. So renewed certificates restart the pods one
by one, which the peer links need.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import yaml

from distroml.deploy.kubernetes.scaling import learner_name
from distroml.errors import ConfigError
from distroml.security.bootstrap import ClusterFiles, bootstrap
from distroml.security.certificates import LOCAL_HOSTS, write_new

LEARNERS_PER_SECRET = 512
"""A Secret holds 1 MiB, and a learner's certificate and key take up to 1.5 kB. The manifests mount two."""

_NAMESPACE = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_IGNORE_ALL = b"# Keys of a DistroML cluster.\n*\n"


def write_secrets(
    directory: Path, *, namespace: str, voters: int, learners: int, hosts: Sequence[str] = ()
) -> None:
    """Create what is missing in ``directory``. The CA's key is in none of the Secrets.

    Raises:
        ConfigError: a name is wrong, or the directory cannot be used.
    """
    if not _NAMESPACE.fullmatch(namespace):
        raise ConfigError(
            f"--namespace {namespace!r} must be up to 63 lowercase letters, digits and hyphens."
        )
    voting = [f"distroml-{ordinal}" for ordinal in range(voters)]
    learning = [learner_name(ordinal) for ordinal in range(learners)]
    nodes = {name: _dns_names(f"{name}.distroml-nodes", namespace) for name in voting + learning}
    # Jobs can read a learner's key, so only voters may pass for the Service.
    for name in voting:
        nodes[name] += [*_dns_names("distroml", namespace), *LOCAL_HOSTS, *hosts]
    _hide_from_git(directory)
    files = bootstrap(directory, nodes)
    first, more = learning[:LEARNERS_PER_SECRET], learning[LEARNERS_PER_SECRET:]
    secrets = [
        _secret("distroml-voters", [files.ca, files.admin_token, *_of_nodes(files, voting)]),
        _secret("distroml-learners", [files.ca, *_of_nodes(files, first)]),
        _secret("distroml-operator", [files.ca, files.admin_token]),
    ]
    if more:
        secrets.append(_secret("distroml-more-learners", _of_nodes(files, more)))
    kustomization = {
        "apiVersion": "kustomize.config.k8s.io/v1beta1",
        "kind": "Kustomization",
        "secretGenerator": secrets,
    }
    text = yaml.safe_dump(kustomization, sort_keys=False)
    write_new(directory / "kustomization.yaml", text.encode(), mode=0o644, force=True)


def _dns_names(name: str, namespace: str) -> list[str]:
    return [name, *(f"{name}.{namespace}{end}" for end in ("", ".svc", ".svc.cluster.local"))]


def _hide_from_git(directory: Path) -> None:
    """Done before any key is written. The file also marks the directory as ours to overwrite."""
    ignore = directory / ".gitignore"
    try:
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        if ignore.exists() and ignore.read_bytes().split() == _IGNORE_ALL.split():
            return
        if any(directory.iterdir()):
            raise ConfigError(f"{directory} has other files; name a new or empty directory.")
    except OSError as error:
        raise ConfigError(f"{directory} cannot be used: {error.strerror}.") from None
    write_new(ignore, _IGNORE_ALL, mode=0o644, force=True)


def _of_nodes(files: ClusterFiles, nodes: Iterable[str]) -> Iterator[Path]:
    for node in nodes:
        yield from (files.nodes[node].certificate, files.nodes[node].private_key)


def _secret(name: str, paths: Iterable[Path]) -> object:
    return {"name": name, "files": [path.name for path in paths]}
