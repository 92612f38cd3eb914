"""The failure detector, which classifies each node as ALIVE, SUSPECT or LOST.

Pure; the coordinator feeds it one ``NodeObservation`` per registered node and hands the verdicts on to
``reconciler``. Two signals count. A *closed connection* is strong: the kernel of a node closes it the
moment the process dies, so only a short silence must follow (a node that merely lost its link reconnects within
it). *Silence* on an open connection is weak (a loaded host is slow too) and takes longer.

What the leader itself missed is never held against a node: a new leader, and one whose own loop stood still,
first listens for a while.
"""

from __future__ import annotations

from enum import StrEnum

from msgspec import Struct
from msgspec.structs import replace

OUTAGE_S = 3.0
"""The gap between two reports that counts as an outage of the network."""
AFTER_OUTAGE_S = 2.0
"""How long after an outage a closed connection may still be one that had timed out in it."""
REPORTS_PER_S = 80
"""The total rate of reports that a voter receives, unless ``LONGEST_INTERVAL_S`` requires more."""
LONGEST_INTERVAL_S = 1.2
FEWEST_PER_TIMEOUT = 5
SUSPECT_INTERVALS = 1.6
"""The least silence that makes a node suspect, in intervals between its reports."""


class Health(StrEnum):
    """The failure detector's classification of a node; only LOST fails its ranks."""

    ALIVE = "ALIVE"
    SUSPECT = "SUSPECT"
    LOST = "LOST"


class DetectorSettings(Struct, frozen=True, kw_only=True):
    """Thresholds in seconds on the leader's monotonic clock."""

    closed_silence_s: float = 0.5
    """The silence on a closed connection after which a node is LOST."""
    silence_s: float = 3.0
    """The silence on an open connection after which a node is LOST."""
    suspect_silence_s: float = 1.0
    """The silence on an open connection after which a node is SUSPECT."""
    first_word_s: float = 3.0
    """How long after the election a node may take to send its first report."""


class NodeObservation(Struct, frozen=True, gc=False, kw_only=True):
    """The last report time and connection state of one node, on the leader's monotonic clock."""

    node: str
    incarnation: int
    """The last reported incarnation, or the registered one if the node has not reported."""
    last_heard_s: float | None
    connected: bool
    down_since_s: float | None = None
    """When the connection was seen closed; None while it is open or if there never was one."""
    steady_since_s: float = float("-inf")
    """When the node's reports last resumed after a gap of ``OUTAGE_S``."""


class Verdict(Struct, frozen=True, gc=False, kw_only=True):
    """A node's health according to the failure detector, with the reason."""

    node: str
    incarnation: int
    health: Health
    reason: str


class Listening(Struct, frozen=True, kw_only=True):
    """The monotonic times since which the leader has been able to receive reports."""

    own_node: str
    leader_since_s: float
    awake_since_s: float = 0.0
    """The end of the last stall of the leader's own loop."""


_DEFAULTS = DetectorSettings()


def shortest_interval_s(nodes: int, timeout_s: float) -> float:
    """Return the least time between a node's routine reports. ``timeout_s`` is the silence after which it is lost."""
    return min(nodes / REPORTS_PER_S, LONGEST_INTERVAL_S, timeout_s / FEWEST_PER_TIMEOUT)


def for_size(settings: DetectorSettings, nodes: int) -> DetectorSettings:
    """Return the thresholds for a cluster of this size, whose nodes may report less often."""
    least_s = SUSPECT_INTERVALS * shortest_interval_s(nodes, settings.silence_s)
    return replace(settings, suspect_silence_s=max(settings.suspect_silence_s, least_s))


def judge(
    seen: NodeObservation,
    *,
    now_s: float,
    listening: Listening,
    settings: DetectorSettings = _DEFAULTS,
) -> Verdict:
    """Classify one node's health. The leader's own node is always ALIVE."""
    if seen.node == listening.own_node:
        health, reason = Health.ALIVE, "this node leads"
    elif seen.last_heard_s is None:
        health, reason = _never_heard(now_s, listening, settings)
    elif seen.connected:
        health, reason = _open(seen.last_heard_s, now_s, listening, settings)
    else:
        health, reason = _closed(seen, seen.last_heard_s, now_s, listening, settings)
    return Verdict(node=seen.node, incarnation=seen.incarnation, health=health, reason=reason)


def has_hung_up(seen: NodeObservation, settings: DetectorSettings) -> bool:
    """Return whether a node's connection was closed before it could have timed out."""
    if seen.last_heard_s is None or seen.down_since_s is None:
        return False
    if seen.down_since_s - seen.steady_since_s < AFTER_OUTAGE_S:
        return False
    return seen.down_since_s - seen.last_heard_s < settings.silence_s / 2


_Opinion = tuple[Health, str]


def _never_heard(now_s: float, listening: Listening, settings: DetectorSettings) -> _Opinion:
    waited_s = now_s - max(listening.leader_since_s, listening.awake_since_s)
    if waited_s >= settings.first_word_s:
        return Health.LOST, f"not heard from in {waited_s:.1f} s since the election"
    return Health.SUSPECT, "not heard from yet since the election"


def _open(
    last_heard_s: float, now_s: float, listening: Listening, settings: DetectorSettings
) -> _Opinion:
    # An agent may report to the leader only, so silence before the election proves nothing.
    since_s = max(last_heard_s, listening.leader_since_s, listening.awake_since_s)
    silent_s = now_s - since_s
    if silent_s >= settings.silence_s:
        return Health.LOST, f"silent for {silent_s:.1f} s"
    if silent_s >= settings.suspect_silence_s:
        return Health.SUSPECT, f"silent for {silent_s:.1f} s"
    return Health.ALIVE, "heard"


def _closed(
    seen: NodeObservation,
    last_heard_s: float,
    now_s: float,
    listening: Listening,
    settings: DetectorSettings,
) -> _Opinion:
    # A follower sees connections close just as a leader does, so the election does not restart this
    # timer: the node of the leader that died is LOST as soon as its successor checks.
    down_s = last_heard_s if seen.down_since_s is None else seen.down_since_s
    silent_s = now_s - max(last_heard_s, down_s, listening.awake_since_s)
    reason = f"connection closed and silent for {max(0.0, silent_s):.1f} s"
    return (Health.LOST if silent_s >= settings.closed_silence_s else Health.SUSPECT), reason
