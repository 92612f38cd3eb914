"""Holds back the effects of a process whose steps will be discarded: it writes no file, prints nothing and contacts no service.

The sandbox guards against a script's ordinary effects, and is no security boundary. Changes to files go to a shadow,
which only the script and its children see. An audit hook refuses any change that was not diverted. A refusal ends the
process with its reason, and the job then recovers with a restart. Reads, compilers' caches and programs that only
report pass through.

A process that leaves creates the files that its setup made and that do not exist. It never overwrites, truncates or
deletes one.

A running rank does not survive a failure while a false step could get out later, as through a tracker's thread, an open
database or a file that is mapped for writing. These are not noticed:

- Files and connections that other native code opens, and ``os.write`` on a connection.
- What a survivor's loader workers do, if they were running before the failure.
- Reads by native code and by imports, which see the real file instead of the shadow.
"""

from .lifecycle import Sandbox

__all__ = ["Sandbox"]
