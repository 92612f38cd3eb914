"""Holds back the effects of a process whose steps will be discarded: it writes no file, prints nothing and contacts no service.

Changes that go through Python are diverted to a shadow, which only the script and its children see. Any other meets the
guard (``standby.guard``), which ends the process with its reason, and the job then recovers with a restart. Reads and
compilers' caches pass through.

A process that leaves creates the files that its setup made and that do not exist. It never overwrites, truncates or
deletes one.

The calls of experiment trackers are postponed until it leaves, and the Hugging Face hub is read from its cache (``services``).

Native code, other programs and imports read the real files instead of the shadow.

A running rank does not survive a failure while a false step could get out later, as through the thread of a tracker other
than wandb, an open database or a file that is mapped for writing. In such a survivor, these are not noticed:

- What native code or ``os.write`` sends on a connection, and what is stored in a mapping, if those are older than the failure.
- What its loader workers do, if they were running before the failure.
"""

from .lifecycle import Sandbox

__all__ = ["Sandbox"]
