"""Generates the Secrets that the Kubernetes manifests need, as a kustomize directory.

Kustomize names a generated Secret after its contents. Renewing certificates therefore triggers a rolling restart, which
the peer links need in order to load them.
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
"""The number of learners whose credentials go into one Secret.

A Secret holds 1 MiB, and a certificate with its key takes up to 1.5 kB. The manifests mount two such Secrets.
"""

_NAMESPACE = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_IGNORE_ALL = b"# Keys of a DistroML cluster.\n*\n"


def write_secrets(
    directory: Path, *, namespace: str, voters: int, learners: int, hosts: Sequence[str] = ()
) -> None:
    """Write missing certificates, the admin token and ``kustomization.yaml`` to ``directory``.

    The CA's private key is not included in any Secret.

    Raises:
        ConfigError: a name is wrong, or the directory cannot be used.
    """
    if not _NAMESPACE.fullmatch(namespace):
        raise ConfigError(
            f"--namespace {namespace!r} must be up to 63 lowercase letters, digits and hyphens."
        )
    voter_names = [f"distroml-{ordinal}" for ordinal in range(voters)]
    learner_names = [learner_name(ordinal) for ordinal in range(learners)]
    nodes = {
        name: _dns_names(f"{name}.distroml-nodes", namespace)
        for name in voter_names + learner_names
    }
    # Jobs can read a learner's key, so only voters' certificates cover the Service's names.
    for name in voter_names:
        nodes[name] += [*_dns_names("distroml", namespace), *LOCAL_HOSTS, *hosts]
    _hide_from_git(directory)
    files = bootstrap(directory, nodes)
    first, more = learner_names[:LEARNERS_PER_SECRET], learner_names[LEARNERS_PER_SECRET:]
    secrets = [
        _secret("distroml-voters", [files.ca, files.admin_token, *_of_nodes(files, voter_names)]),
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
    """Create ``directory`` with a ``.gitignore`` that excludes everything in it.

    Call this before writing any key. The file also marks the directory as safe to overwrite: a non-empty directory
    without it is rejected.
    """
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
