"""The names of the private nodes of ``distroml-run``, and the hosts that they stand for."""

from __future__ import annotations

import re
from typing import Final

ONLY_NODE: Final = "local"
"""The name of the node of a run on a single host."""
LAUNCHER: Final = "DISTROML_LAUNCHER"
"""The variable that a private node has in its environment. ``injected.line``, which imports nothing, repeats it."""
_PRIVATE: Final = re.compile(r"(?:(\d{4})-)?(.+)-[0-9a-f]{6}")
_GENERATION: Final = re.compile(r"\bgeneration \d+: ")
_WORKER: Final = re.compile(r"\bworker (\d+) on node")
_NODE: Final = re.compile(rf"\bnode '?({ONLY_NODE}|[\w-]+-[0-9a-f]{{6}})\b'?")
_LISTED: Final = re.compile(r"(?<= )[\w-]+-[0-9a-f]{6}\b")


def private_name(host: str, node_rank: int | None, suffix: bytes) -> str:
    """Return a node name that sorts in torchrun's order of hosts. Three random bytes make it new at each start."""
    stem = re.sub(r"[^A-Za-z0-9]+", "-", host)[-48:].strip("-") or "host"
    prefix = "" if node_rank is None else f"{node_rank:04}-"
    return f"{prefix}{stem}-{suffix.hex()}"


def host_of(node: str, own_host: str) -> str:
    """Return a private node's host as its user knows it, such as ``gpu7`` or ``gpu7 (node rank 2)``."""
    if node == ONLY_NODE:
        return own_host
    if (match := _PRIVATE.fullmatch(node)) is None:
        return node
    return f"{match[2]} (node rank {int(match[1])})" if match[1] else match[2]


def with_hosts(text: str, own_host: str) -> str:
    """Put hosts in the place of the private nodes that a text lists by their bare names."""
    return _LISTED.sub(lambda match: host_of(match[0], own_host), text)


def in_users_words(reason: str, own_host: str) -> str:
    """Reword one of the coordinator's reasons with ranks and hosts in place of workers and nodes, and no generations.

    Args:
        own_host: this host's name under ``distroml-run``. Without it, nodes keep their names.
    """
    reason = _WORKER.sub(r"rank \1 on node", _GENERATION.sub("", reason))
    if not own_host:
        return reason
    return _NODE.sub(lambda match: f"host {host_of(match[1], own_host)}", reason)
