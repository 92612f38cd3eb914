"""Opening an address in the user's browser."""

from __future__ import annotations

import os
import sys
import threading


def open_in_browser(url: str, *, wait_s: float = 0.0) -> None:
    """Open ``url`` in the user's browser, if there is a display.

    Without a display nothing is opened, because a text browser would take over the terminal.

    Args:
        wait_s: how long to wait for the browser to start, for a command that is about to exit.
    """
    if sys.platform in ("darwin", "win32") or any(
        map(os.environ.get, ("BROWSER", "DISPLAY", "WAYLAND_DISPLAY"))
    ):
        import webbrowser  # imported late: most commands do not need it

        # Use a thread, because webbrowser.open may block until the browser exits.
        opening = threading.Thread(target=webbrowser.open, args=(url,), daemon=True)
        opening.start()
        opening.join(wait_s)
