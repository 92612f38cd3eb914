"""Shutdown of workers that an agent of another version left on this node.

A restarted agent normally adopts its workers, but after an upgrade it would misread their messages. Their forkserver
listens on a differently named socket and is instructed to exit, which kills its workers. The node then registers
without them, so their generation fails and the run resumes from the state on other nodes.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
from pathlib import Path

from distroml.common.host.isolation.users import peer_of
from distroml.runtime.control.forkserver_messages import Close
from distroml.runtime.control.messages import encode_frame
from distroml.runtime.control.protocol import FIRST_PROTOCOL, forkserver_name

END_TIMEOUT_S = 2.0
"""How long a forkserver may take to end its workers before it is killed."""
READ_BYTES = 64 * 1024

_log = logging.getLogger(__name__)


async def end_other_versions(own: Path) -> None:
    """Shut down this node's forkservers other than the one at socket ``own``, and wait for them.

    A forkserver that is still importing has no socket yet; it exits when it notices that its agent is gone.
    """
    for path in _others(own):
        try:
            await _end(path)
        except OSError as error:  # usually a stale socket
            _log.debug("%s: %s", path, error)
        with contextlib.suppress(OSError):
            path.unlink()


def _others(own: Path) -> list[Path]:
    before, name, _ = own.name.rpartition(forkserver_name(FIRST_PROTOCOL))
    candidates = (path for path in own.parent.iterdir() if path.name.startswith(before + name))
    return sorted(path for path in candidates if path.suffix == own.suffix and path != own)


async def _end(path: Path) -> None:
    reader, writer = await asyncio.open_unix_connection(path)
    try:
        _log.warning("the workers that a node of another version left here are ended")
        writer.write(encode_frame(Close()))
        async with asyncio.timeout(END_TIMEOUT_S):
            while await reader.read(READ_BYTES):
                pass  # ignore its messages: they use the other version's protocol
    except TimeoutError:
        pid = peer_of(writer.get_extra_info("socket")).pid
        os.kill(pid, signal.SIGKILL)  # the kernel ends its workers with it
    except ConnectionError:
        pass  # it ended before it had read everything
    finally:
        writer.close()
