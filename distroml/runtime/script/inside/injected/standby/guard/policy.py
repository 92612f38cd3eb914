"""Decides whether an effect of a system call stays within the guarded processes. Pure."""

from __future__ import annotations

import re
from collections import namedtuple

from .places import is_harmless_device

TYPE_CHECKING = False
if TYPE_CHECKING:
    from .places import Places

CHANGES, REMOVES, MAKES_FOLDER, MAKES_PRIVATE = "changes", "removes", "creates", "creates its own"
MAPS, LOCKS, SHARES_LOCK = "maps", "locks", "shares the lock of"
DRAINS, READS, READS_INPUT = "takes data from", "reads", "reads its standard input"
CONTACTS, SERVES, SIGNALS = "contacts", "opens a server at", "sends a signal to"
STEERS, RUNS, REPLACES, UNKNOWN = "reschedules", "runs", "replaces its process", "makes"
PASS, STOP = "pass", "stop"
CLAIM, PRETEND, NOTE = "claim", "pretend", "note"
"""The verdicts for a call that passes and makes its target the process's own, that only seems to succeed, and that reads a
file which may change before the release."""
STANDBY, REHEARSAL, SURVIVOR = "standby", "rehearsal", "survivor"

_LOOKUPS = re.compile(
    r".*:53$|(/var)?/run/(nscd/|systemd/(userdb|resolve)/|nvidia-)|/var/lib/sss/pipes/nss$|/tmp/nvidia-mps/"
)
"""The services that only answer what a name or a user is, and those of the GPU's driver."""
_GPU_QUERY = re.compile(
    r"nvidia-smi( (-[Lqxi]|topo( -m)?|nvlink -s|--(list-gpus|version|(query[\w-]*|format|id)([= ]\S+)?)|[\d,]+))*"
)
_REMOVED_ON_NFS = re.compile(r"/\.nfs[0-9a-f]{16,}$")
_SHADOWED = re.compile(r".*?/shadow-\d+-\d+/files(?=/)")

Effect = namedtuple("Effect", "kind target", defaults=[""])
"""What a call would do, and to which path, address or process."""
Verdict = namedtuple("Verdict", "action reason", defaults=[""])
"""What to do with a call. The reason of a stop continues "the script ..."."""
_PASSES = Verdict(PASS)


class Scope:
    """What is known about the guarded processes.

    Args:
        foreign: the pipes, sockets and terminals that they have inherited.
        has_input: whether the rank has a standard input, which a standby process gets only at its release.
    """

    def __init__(self, role: str, places: Places, foreign: set[str], *, has_input: bool) -> None:
        self.role, self.places, self.foreign, self.has_input = role, places, foreign, has_input
        self.claimed: set[str] = set()
        """The temporary files, folders and socket names that they have created exclusively."""

    def owns(self, place: str) -> bool:
        """Return whether nobody else uses a place."""
        if place in self.foreign:
            return False
        if is_nameless(place) or self.places.is_lasting(place):
            return True
        while place and place not in self.claimed:
            place = place.rpartition("/")[0]
        return bool(place)


def registrations_of(pid: int, uid: int) -> list[str]:
    """Return the files in which the OpenMP of LLVM or Intel, as in conda's torch, notes that a process has loaded it.

    They are that process's own even if they exist, which they do after a fork of a worker that has imported torch.
    """
    names = f"__KMP_REGISTERED_LIB_{pid}", f"__KMP_REGISTERED_LIB_{pid}_{uid}"
    return [f"{folder}/{name}" for folder in ("/dev/shm", "/tmp") for name in names]


def is_nameless(place: str) -> bool:
    """Return whether an open file is a pipe, a socket or the like, or has been removed, also on NFS."""
    if place.startswith("/"):
        return place.endswith(" (deleted)") or bool(_REMOVED_ON_NFS.search(place))
    return place.startswith(("pipe:", "socket:", "anon_inode:"))


def judge(effect: Effect, scope: Scope) -> Verdict:
    """Return what to do about an effect."""
    kind, target = effect
    if kind == READS:
        return _PASSES if scope.role != STANDBY or scope.owns(target) else Verdict(NOTE)
    if kind == READS_INPUT:
        return Verdict(STOP, kind) if scope.has_input else _PASSES
    if kind == MAPS and _SHADOWED.match(target) and not is_nameless(target):
        # After the release, the mapping would still lead to the copy.
        return _stop(MAPS, _SHADOWED.sub("", target, 1))
    if kind == RUNS:  # its changes go through the driver, as the script's own use of a GPU does
        is_query = not target.startswith("nvidia-smi") or _GPU_QUERY.fullmatch(target)
        return _PASSES if is_query else _stop(kind, f"'{target}'")
    if kind in (SIGNALS, STEERS, REPLACES, UNKNOWN):
        return _stop(kind, target)
    if scope.owns(target) or _is_harmless(effect, scope):
        return _PASSES
    if kind == MAKES_PRIVATE and (scope.places.is_temporary(target) or target.startswith("@")):
        return Verdict(CLAIM)
    if kind == SHARES_LOCK and scope.role != STANDBY:
        return Verdict(PRETEND)  # readers of HDF5 and SQLite take one, which would block a writer
    return _stop({MAKES_PRIVATE: MAKES_FOLDER, SHARES_LOCK: LOCKS}.get(kind, kind), target)


def _is_harmless(effect: Effect, scope: Scope) -> bool:
    kind, target = effect
    if kind == CONTACTS:
        return bool(_LOOKUPS.match(target))
    if kind == SERVES:
        return bool(target.endswith(":0"))  # the kernel chooses a port that nobody uses
    if kind == DRAINS:
        return scope.role == SURVIVOR or is_harmless_device(target)
    if kind in (MAKES_FOLDER, MAKES_PRIVATE) and scope.places.leads_to_cache(target):
        return True
    return scope.role == SURVIVOR and target.startswith("/dev/shm/nccl-")  # it leaves its groups


def _stop(kind: str, target: str) -> Verdict:
    return Verdict(STOP, f"{kind} {target}{' for writing' * (kind == MAPS)}".strip())
