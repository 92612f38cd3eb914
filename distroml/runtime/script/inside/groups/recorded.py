"""What a rank offers its worker for a rehearsal, and the rehearsing process's copy of it."""

from __future__ import annotations

import functools
import pickle
import zlib
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from distroml.model.layout.obstacles import NotWarm
from distroml.runtime.script.inside import rehearsal
from distroml.runtime.script.inside.groups.detachable.link import link
from distroml.runtime.script.inside.groups.detachable.recording import RecordedCalls
from distroml.runtime.script.inside.state.capture import pickling
from distroml.runtime.script.inside.state.edits.lines import Lines

_FORMAT: Final = b"recording 2\n"


class Recording(NamedTuple):
    """A rank's setup and first steps. A rehearsal gets its results from ``opening``, and after that from ``collectives``."""

    opening: dict[Any, list[Any]] | None
    """Replay's journal up to the first step or the marked loop, or None if replay has not made the rank's groups."""
    collectives: RecordedCalls | None = None
    """The calls that have passed the ``link``, or None unless the script's own loop takes snapshots."""
    groups: tuple[list[str], int] = ([], 0)
    """The ``history`` of its process groups."""
    buckets: Sequence[list[int]] = ()
    """The order in which each DDP wrapper has got its gradients."""
    loop: Lines | None = None
    """The outermost marked loop, if the script has one."""
    inputs: Sequence[bytes] = ()
    """The input of each dry step of a framework. It stays pickled until the script has defined its classes."""
    state_sizes: Sequence[int] = ()
    """The size in bytes of each trained tensor that a newcomer on CPUs receives."""
    decisions: Sequence[bytes] = ()
    """What the ranks of a sharded framework have agreed on in its setup, such as the folder for logs."""
    position: Any = None
    """A framework's position at one of those steps. It tells how the ranks divide their global batch."""

    @property
    def has_similar_wrappers(self) -> bool:
        """Whether two DDP wrappers broadcast different orders of one length, which a replay could swap."""
        return len({*map(tuple, self.buckets)}) > len({*map(len, self.buckets)})

    def offer(self) -> None:
        # A framework's inputs are large, and would hardly shrink.
        rehearsal.offer(_FORMAT + zlib.compress(pickling.dumps(self), 0 if self.inputs else 1))

    @staticmethod
    def of_this_process() -> Recording | None:
        """Return the recording against which this process is rehearsing, if it is."""
        if not rehearsal.is_rehearsing():
            return None
        if not (data := rehearsal.recording()).startswith(_FORMAT):
            rehearsal.refuse(NotWarm.OTHER_VERSION())
        recording: Recording = pickle.loads(zlib.decompress(memoryview(data)[len(_FORMAT) :]))
        return recording


@functools.cache
def replay_if_rehearsing() -> Recording | None:
    """Make the ``link`` answer from the recording and return that, if this process rehearses a script's own loop."""
    recorded = Recording.of_this_process()
    if recorded is None or recorded.collectives is None:
        return None
    link.replay(recorded.collectives)
    return recorded._replace(opening=None)
