"""Worker protocol versions, which keep incompatible workers apart during a rolling upgrade.

Ranks of different versions could misread each other's messages or compute a step differently, so the leader forms each
generation from workers of one version (``monitoring.worker_versions``). As a last safeguard, rendezvous keys contain
the version, so incompatible ranks never find each other.
"""

from __future__ import annotations

from typing import Final

FIRST_PROTOCOL: Final = 1
"""The worker protocol version assumed for nodes that do not report one."""
WORKER_PROTOCOL: Final = 16
"""The worker protocol version of this release. All changes between two releases share one number.

Increase it if a worker of the last release could not join the same generation, or could not be supervised by this
agent. That is the case when control messages or messages between ranks change, when a step's result changes bitwise, or
when a name that workers import is moved or removed. After an upgrade to a higher number, each node terminates its
forkserver and workers when it restarts.
"""
FILLED_IN: Final = "DISTROML_FILLED_IN"
"""The variable that lists the defaults which the agent added to its workers' environment.

Those defaults are removed before a script runs.
"""


def rendezvous_prefix(generation: int) -> str:
    """Return the prefix of the rendezvous keys through which a generation's ranks find each other."""
    return f"g{generation}/v{WORKER_PROTOCOL}/"


def address_key(generation: int, rank: int) -> str:
    """Return the rendezvous key under which Gloo publishes a rank's address."""
    return f"{rendezvous_prefix(generation)}0/{rank}"


def forkserver_name(protocol: int = WORKER_PROTOCOL) -> str:
    """Return the name of the socket on which a forkserver waits for a restarted agent.

    The name depends on the protocol, so an agent adopts only workers of its own version.
    """
    return "forkserver" if protocol == FIRST_PROTOCOL else f"forkserver-{protocol}"


def generation_in_key(key: str) -> int:
    """Return the generation number in a rendezvous key such as ``g12/v3/0/3``, or 0 if it has none."""
    number = key.partition("/")[0].removeprefix("g")
    return int(number) if number.isdigit() else 0
