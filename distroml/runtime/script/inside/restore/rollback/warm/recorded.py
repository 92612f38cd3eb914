"""What a rank records of its script for a rehearsal, and the rehearsing process's copy of it."""

from __future__ import annotations

import functools
import pickle
import zlib
from typing import NamedTuple

from distroml.runtime.script.inside import rehearsal
from distroml.runtime.script.inside.groups.detachable.link import link
from distroml.runtime.script.inside.groups.detachable.recording import RecordedCalls
from distroml.runtime.script.inside.state.edits.lines import Lines


class LoopRecording(NamedTuple):
    """A rank's setup and first steps."""

    collectives: RecordedCalls
    groups: tuple[list[str], int]
    """The ``history`` of its process groups."""
    buckets: list[list[int]]
    """The order in which each DDP wrapper has got its gradients."""
    loop: Lines | None
    """The outermost marked loop, if the script has one."""

    @property
    def has_similar_wrappers(self) -> bool:
        """Whether two DDP wrappers broadcast different orders of one length, which a replay could swap."""
        return len({*map(tuple, self.buckets)}) > len({*map(len, self.buckets)})

    def encode(self) -> bytes:
        return zlib.compress(pickle.dumps(self), 1)


@functools.cache
def replay_if_rehearsing() -> LoopRecording | None:
    """Answer this process's collectives from its recording and return that, or return None if it is a rank."""
    if not rehearsal.is_rehearsing():
        return None
    recorded: LoopRecording = pickle.loads(zlib.decompress(rehearsal.recording()))
    link.replay(recorded.collectives)
    return recorded
