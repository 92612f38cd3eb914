"""Keeps the machine on which a recording is made out of it."""

from __future__ import annotations

import getpass
import re
import socket
import sys
from collections.abc import Mapping
from pathlib import Path

ROOT = Path(__file__).parents[3]


def of_this_machine(folder: Path) -> dict[Path, str]:
    """Its paths, with what stands for them. ``folder`` has the recorded cluster."""
    places = {
        Path.home(): "/home/user",
        Path(sys.base_prefix) / "lib": "/usr/lib",
        ROOT: "/opt/distroml",
        Path(sys.prefix): "/opt/distroml/.venv",
        Path(f"/var/tmp/distroml-{getpass.getuser()}"): "/srv/distroml/job",  # as scripts see it
        folder: "/srv/distroml",
    }
    return {path.resolve(): other for path, other in places.items()} | places


def anonymous(
    text: str, paths: Mapping[Path, str], *, host: str | None = None, user: str | None = None
) -> str:
    """JSON with other paths and names; by default those of this host and user are replaced."""
    host, user = host or socket.gethostname(), user or getpass.getuser()
    others = {str(path): other for path, other in paths.items() if path != path.parent}
    longest_first = "|".join(map(re.escape, sorted(others, key=len, reverse=True)))
    text = re.sub(rf"({longest_first})(?![\w-])", lambda found: others[found[0]], text)
    for name, other in ((host, "localhost"), (host.partition(".")[0], "localhost"), (user, "user")):
        # Not a key, and not a part of a longer word or of base64.
        text = re.sub(
            rf'(?:(?<=\\n)|(?<![\w+-])){re.escape(name)}(?![\w+-]|":|/[\w+/]*=)', other, text
        )
    return text
