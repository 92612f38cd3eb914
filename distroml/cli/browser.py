"""Opening an address in the user's browser."""

from __future__ import annotations

import os
import sys
import threading


def open_in_browser(url: str, *, wait_s: float = 0.0) -> None:
    """Does nothing where there is no display: a browser for text would take over the terminal.

    Args:
        wait_s: how long a command that ends next gives the browser to start.
    """
    if sys.platform in ("darwin", "win32") or any(
        map(os.environ.get, ("BROWSER", "DISPLAY", "WAYLAND_DISPLAY"))
    ):
        import webbrowser  # most commands have no need of it

        # In a thread, since it may wait for the browser's end.
        opening = threading.Thread(target=webbrowser.open, args=(url,), daemon=True)
        opening.start()
        opening.join(wait_s)
