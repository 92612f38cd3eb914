"""The one stream of what a script does to files, and the policies that follow it.

Each call of a function in ``decoding`` is decoded once into an ``Event``. The policies that have subscribed to its kind see
it before the call, and again after it. A policy cannot raise into the script. One that steers does so through
the event: it may give the call another function or another first argument, void it, or refuse it with an error.

| policy | what it does | where |
|---|---|---|
| wait | holds a standby process before its first side effect | ``standby.fence`` |
| divert | leads a rehearsal's changes to a shadow | ``standby.sandbox`` |
| spare | voids a removal of what is not this start's | ``undo.recording.sparing``, ``external.state_folder`` |
| journal | tells the worker of saves | ``external.journal``, ``saving_threads`` |
| keep | holds the old version of a file | ``undo``, ``unread_saves``, ``in_place.originals`` |

Native code is not seen, apart from the savers and loaders in ``decoding``, and neither are imports or ``io.FileIO``. So a
policy must never conclude from the lack of an event that a file is unchanged. DistroML's own work, in a ``callers.Unseen``
block, makes no events.

An event costs about as much as writing a small file. So calls that differ only in their numbers, such as those that write
``samples/1.png`` and ``samples/2.png``, are sampled once there have been many, if all of their policies allow that.
"""

from .decoding import WRITING
from .event import (
    CHANGES,
    COMMAND,
    COPY_TREE,
    KINDS,
    LINK,
    LIST,
    LOAD,
    MKDIR,
    READ,
    REMOVE,
    REMOVE_TREE,
    RENAME,
    RMDIR,
    SAVE,
    TOUCH,
    TRUNCATE,
    WRITE,
    Event,
    status_of,
)
from .stream import SKIP_ALIKE, Subscription, end_skipping, install, subscribe

__all__ = [
    "CHANGES",
    "COMMAND",
    "COPY_TREE",
    "KINDS",
    "LINK",
    "LIST",
    "LOAD",
    "MKDIR",
    "READ",
    "REMOVE",
    "REMOVE_TREE",
    "RENAME",
    "RMDIR",
    "SAVE",
    "SKIP_ALIKE",
    "TOUCH",
    "TRUNCATE",
    "WRITE",
    "WRITING",
    "Event",
    "Subscription",
    "end_skipping",
    "install",
    "status_of",
    "subscribe",
]
