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
| hide | lists what the run makes, and hides that from a second setup | ``undo.recording.creations``, ``fresh_view`` |
| keep | holds the old version of a file | ``undo``, ``unread_saves``, ``in_place.originals`` |

Native code is not seen, apart from the savers and loaders in ``decoding``, and neither are imports or ``io.FileIO``. So a
policy must never conclude from the lack of an event that a file is unchanged. DistroML's own work, in a ``callers.Unseen``
block, makes no events.

An event costs about as much as writing a small file. So calls that differ only in their numbers, such as those that write
``samples/1.png`` and ``samples/2.png``, are sampled once there have been many, if all of their policies allow that.
"""

from .decoding import WRITING as WRITING
from .event import CHANGES as CHANGES
from .event import COMMAND as COMMAND
from .event import COPY_TREE as COPY_TREE
from .event import KINDS as KINDS
from .event import LINK as LINK
from .event import LIST as LIST
from .event import LOAD as LOAD
from .event import MKDIR as MKDIR
from .event import READ as READ
from .event import REMOVE as REMOVE
from .event import REMOVE_TREE as REMOVE_TREE
from .event import RENAME as RENAME
from .event import RMDIR as RMDIR
from .event import SAVE as SAVE
from .event import TOUCH as TOUCH
from .event import TRUNCATE as TRUNCATE
from .event import WRITE as WRITE
from .event import Event as Event
from .event import status_of as status_of
from .stream import MIN_ALIKE as MIN_ALIKE
from .stream import SKIP_ALIKE as SKIP_ALIKE
from .stream import Subscription as Subscription
from .stream import end_skipping as end_skipping
from .stream import install as install
from .stream import shape_of as shape_of
from .stream import subscribe as subscribe
