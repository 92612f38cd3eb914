"""The parser for hosts files.

Each line has the form ``[USER@]HOST[:PORT] [slots=N] [name=NAME] [address=HOST]``.
"""

from __future__ import annotations

import ipaddress
import re
from pathlib import Path
from typing import Final

from msgspec import Struct

from distroml.common.text.decoding import Unreadable, decode
from distroml.common.text.lookalikes import lookalike
from distroml.common.text.suggestions import meant
from distroml.common.text.values import unwrapped
from distroml.errors import ConfigError

MAX_SLOTS: Final = 1024
NAME: Final = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?")
_OPTIONS: Final = ("slots", "max_slots", "name", "address")
_HOST: Final = re.compile(r"\w[\w-]*(\.[\w-]+)*\.?", re.ASCII)
_USER: Final = re.compile(r"\w[\w.@\\-]*")


class Host(Struct, frozen=True, kw_only=True):
    """One entry of a hosts file."""

    name: str
    """The name of the node that runs on this host."""
    host: str
    """The destination passed to ssh, which may be an alias."""
    user: str = ""
    port: int | None = None
    slots: int | None = None
    address: str = ""
    """The address that nodes and clients connect to. If empty, ssh's address is used."""


def read_hosts(path: Path) -> list[Host]:
    """Parse a hosts file, keeping its order and dropping duplicates.

    Raise ConfigError if the file is unreadable or invalid, naming the line at fault.
    """
    try:
        return _parse(decode(path.read_bytes()))
    except OSError as error:
        raise ConfigError(f"hosts file {path} cannot be read: {error.strerror}.") from None
    except Unreadable as error:
        raise ConfigError(f"hosts file {path}: {str(error).rstrip('.')}.") from None


def _parse(text: str) -> list[Host]:
    entries: dict[str, tuple[int, Host]] = {}
    for number, line in enumerate(text.split("\n"), 1):
        # Concatenated files may have a byte-order mark in the middle.
        entry = line.partition("#")[0].lstrip("\ufeff")
        if not (words := re.sub(r"\s*=\s*", "=", entry).split()):
            continue
        try:
            host = _entry(*words)
        except ValueError as error:
            raise Unreadable(f"{error}.{lookalike(entry)}", line=number) from None
        first, earlier = entries.setdefault(host.name, (number, host))
        if earlier != host:
            reason = f"'{host.name}' is given differently in line {first}; keep one of the two"
            raise Unreadable(reason, line=number)
    if not entries:
        raise Unreadable("it names no host; write one a line, such as 'gpu-a slots=8'")
    return [host for _, host in entries.values()]


def _entry(destination: str, *words: str) -> Host:
    user, _, host_port = unwrapped(destination).removeprefix("ssh://").rpartition("@")
    if user and not _USER.fullmatch(user):  # omitted from the error: it may hold a password
        raise ValueError("only a user's name goes before '@'; ssh logs in with your keys")
    with_port = re.fullmatch(r"(\[.*\]|[^:]*):([^:]*)", host_port)
    host = _host(with_port[1] if with_port else host_port)
    port = _number(with_port[2], "the port of ssh", 1, 65535) if with_port else None
    options = _options(words)
    default_name = host if port in (None, 22) else f"{host}-{port}"
    name = options.get("name", default_name.lower().replace(":", "-").strip("._-"))
    if not NAME.fullmatch(name):
        raise ValueError(
            f"'{name}' cannot be a node's name; give name= with 1 to 63 letters, digits, '.', '_' or '-'"
        )
    limits = [_number(options[key], key, 0, MAX_SLOTS) for key in options if key.endswith("slots")]
    address = _host(options["address"]) if "address" in options else ""
    slots = min(limits, default=None)
    return Host(name=name, host=host, user=user, port=port, slots=slots, address=address)


def _options(words: tuple[str, ...]) -> dict[str, str]:
    options: dict[str, str] = {}
    for word in words:
        raw_key, equals, value = word.partition("=")
        key = raw_key.lower().replace("-", "_")
        if not equals:
            raise ValueError(f"'{word}' follows the host; write one host a line, then slots=N")
        if key not in _OPTIONS:
            raise ValueError(f"'{raw_key}' is none of {', '.join(_OPTIONS)}{meant(key, _OPTIONS)}")
        if key in options:
            raise ValueError(f"{key} is given twice")
        options[key] = unwrapped(value)
    return options


def _host(text: str) -> str:
    if _HOST.fullmatch(text):
        return text
    try:
        return str(ipaddress.IPv6Address(text.removeprefix("[").removesuffix("]")))
    except ValueError:
        raise ValueError(
            f"'{text}' is not a host's name or address; write one host a line, without ranges"
        ) from None


def _number(text: str, what: str, least: int, most: int) -> int:
    if not (text.isdecimal() and least <= int(text) <= most):
        raise ValueError(f"{what} must be an integer from {least} to {most}, not '{text}'")
    return int(text)
