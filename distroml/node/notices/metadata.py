"""Polls a cloud's metadata service for termination notices, and updates the notice file.

This runs as a separate program, so the node itself never queries a cloud.
"""

from __future__ import annotations

import contextlib
import http.client
import logging
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from msgspec import Struct

from distroml.common.files import replacing
from distroml.errors import ConfigError
from distroml.node.notices.file import MAX_BYTES, OVERDUE_S, has_gpus
from distroml.node.notices.formats import Notice, notice_in
from distroml.runtime.control.host_clock import since_boot_s

TIMEOUT_S: Final = 2.0
TOKEN_S: Final = 21_600

_log = logging.getLogger("distroml.notices")


class Cloud(Struct, frozen=True):
    """The paths, headers and timeout for querying one cloud's metadata service."""

    paths: Mapping[str, tuple[int, ...]]
    """The paths to poll, each with the HTTP statuses that mean there is no notice."""
    headers: Mapping[str, str] = {}
    has_sessions: bool = False
    first_timeout_s: float = TIMEOUT_S


CLOUDS: Final = {
    "aws": Cloud(
        {
            "/latest/meta-data/spot/instance-action": (404,),
            "/latest/meta-data/events/maintenance/scheduled": (404,),
        },
        has_sessions=True,
    ),
    "gcp": Cloud(
        {
            "/computeMetadata/v1/instance/preempted": (),
            "/computeMetadata/v1/instance/maintenance-event": (),
            "/computeMetadata/v1/instance/upcoming-maintenance?alt=json": (404, 503),
        },
        {"Metadata-Flavor": "Google"},
    ),
    # The first request turns the events on, which takes up to two minutes.
    "azure": Cloud(
        {"/metadata/scheduledevents?api-version=2020-07-01": ()},
        {"Metadata": "true"},
        first_timeout_s=130.0,
    ),
}


class Service:
    """A client for a cloud's metadata service. It uses no proxy and follows no redirects."""

    def __init__(self, cloud: Cloud, url: str) -> None:
        self.cloud, self._address = cloud, _address_of(url)
        self._headers = dict(cloud.headers)
        self._timeout_s = cloud.first_timeout_s

    def ask(self, path: str) -> str:
        """Return the response body for ``path``, or "" if its status means there is no notice.

        Raise OSError or ValueError if the request fails.
        """
        if self.cloud.has_sessions and not self._headers:
            self._begin_session()
        status, text = self._request("GET", path, self._headers)
        if self.cloud.has_sessions and status == 401:
            self._begin_session()
            status, text = self._request("GET", path, self._headers)
        if status in self.cloud.paths[path]:
            return ""
        if status != 200:
            raise ValueError(f"HTTP {status}")
        return text

    def _begin_session(self) -> None:
        headers = {"X-aws-ec2-metadata-token-ttl-seconds": str(TOKEN_S)}
        status, token = self._request("PUT", "/latest/api/token", headers)
        if status != 200 or not token.isprintable():
            raise ValueError(f"HTTP {status} and no session token")
        self._headers = {"X-aws-ec2-metadata-token": token}

    def _request(self, method: str, path: str, headers: Mapping[str, str]) -> tuple[int, str]:
        connection = http.client.HTTPConnection(*self._address, timeout=self._timeout_s)
        with contextlib.closing(connection):
            try:
                connection.request(method, path, headers=headers)
                response = connection.getresponse()
                content = response.read(MAX_BYTES + 1)
            except http.client.HTTPException as error:
                raise ValueError(repr(error)) from None
        self._timeout_s = TIMEOUT_S
        if len(content) > MAX_BYTES:
            raise ValueError(f"more than {MAX_BYTES} bytes")
        if response.length:  # a truncated response must not withdraw a notice
            raise ValueError("an incomplete response")
        return response.status, content.decode()


class Copier:
    """A poller that writes a cloud's earliest termination notice to a file.

    A failed request never withdraws a notice.

    Args:
        vm_name: if set, Azure events for other virtual machines are ignored.
    """

    def __init__(self, service: Service, file: Path, vm_name: str = "") -> None:
        self._service, self._file, self._vm_name = service, file, vm_name
        self._notices: dict[str, tuple[Notice | None, str]] = {}
        """The latest parsed notice and raw text of each path that has responded."""
        self._problems: dict[str, str] = {}

    def poll_once(self) -> None:
        """Poll each metadata path once and update the file. Raise OSError if it cannot be written."""
        for path in self._service.cloud.paths:
            self._ask(path)
            self._publish()  # at once: the next request may have to time out

    def _ask(self, path: str) -> None:
        try:
            text = self._service.ask(path)
            if path not in self._notices or self._notices[path][1] != text:
                notice = notice_in(text, time.time(), self._vm_name, has_gpus=has_gpus())
                self._notices[path] = notice, text
        except (OSError, ValueError) as error:
            if self._problems.get(path) != str(error):
                _log.warning("notices at %s are missed until it responds: %s", path, error)
            self._problems[path] = str(error)
        else:
            if self._problems.pop(path, None) is not None:
                _log.info("%s responds again", path)

    def _publish(self) -> None:
        now = time.time()
        # A node ignores a deadline from before the boot, which must not hide a later one.
        pending = [
            (notice.deadline, text)
            for notice, text in self._notices.values()
            if notice
            and notice.deadline >= now - since_boot_s()
            and now < notice.latest + OVERDUE_S
        ]
        if pending:
            self._write(min(pending)[1])
        elif len(self._notices) == len(self._service.cloud.paths):
            # Clear the file only once all paths have responded, since it may hold a valid notice from before a restart.
            self._write("")

    def _write(self, text: str) -> None:
        """Write the notice file only if its content changes, since durations count from its mtime."""
        with contextlib.suppress(FileNotFoundError):
            if self._file.read_bytes() == text.encode():
                return
        with replacing(self._file, self._file.with_name(f".{self._file.name}.new")) as draft:
            draft.write_bytes(text.encode())
        _log.info("notice: %s", " ".join(text.split())[:500] or "none")


def _address_of(url: str) -> tuple[str, int]:
    with contextlib.suppress(ValueError):
        parts = urlsplit(url)
        if parts.scheme == "http" and parts.hostname and not parts.path.strip("/"):
            return parts.hostname, parts.port or 80
    raise ConfigError(f"--metadata {url!r} must be http://ADDRESS, without a path.")
