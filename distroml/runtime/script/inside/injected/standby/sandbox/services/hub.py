"""Lets a script's setup read the cache of the Hugging Face hub, whose client would first ask the hub for news.

The client is told that the hub is out of reach, and then takes what its cache has, which must be all that the rank has got.
Requests that would change something are refused like any contact.
"""

from __future__ import annotations

import os
import sys

from ....line import obstacle
from ... import hub_files

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from ....hooks.imports import Imports
    from ..stay import Stay

    Function = Callable[..., Any]

_SENDERS = ("hf_request_event_hook", "UniqueRequestIdAdapter.send")
"""The functions that see each request, since version 1 and before."""


class Hub:
    """The hooks on ``huggingface_hub``."""

    def __init__(self, stay: Stay) -> None:
        self._stay = stay
        self.wanted: list[str] = []
        """The ``hub_files`` of the rank that this process rehearses."""

    def watch_libraries(self, imports: Imports) -> None:
        patch = self._stay.patch_library
        for name in _SENDERS:
            patch(imports, "huggingface_hub.utils._http", name, self._send)
        patch(imports, "huggingface_hub.file_download", "hf_hub_download", self._download)

    def _send(self, send: Function, /, *arguments: Any, **named: Any) -> Any:
        reads = any(getattr(given, "method", "") in ("GET", "HEAD") for given in arguments)
        if reads and not self._stay.is_discarding:
            raise _errors().OfflineModeIsEnabled("a rehearsal reads only the hub's cache")
        return send(*arguments, **named)

    def check(self, repository: str = "", cache: object = None) -> None:
        """Refuse unless this host has the files that the rank has got, of one repository or of all."""
        folder = f"--{repository.replace('/', '--')}/" if repository else ""
        wanted = [name for name in self.wanted if folder in name]
        default = getattr(sys.modules.get("huggingface_hub.constants"), "HF_HUB_CACHE", None)
        if default is None:  # the rank has used the hub only in steps that were not rehearsed
            return
        caches = {os.path.expanduser(str(cache or default)), *hub_files.taken.values()}
        if name := hub_files.first_lacking(wanted, caches):
            self._stay.refuse(obstacle("not-in-cache", file=name))

    def _download(self, download: Function, /, *arguments: Any, **named: Any) -> Any:
        try:
            return download(*arguments, **named)
        except _errors().LocalEntryNotFoundError:  # the library's own error would blame the network
            self.check(arguments[0] if arguments else named["repo_id"], named.get("cache_dir"))
            raise


def _errors() -> Any:
    return sys.modules["huggingface_hub.errors"]
