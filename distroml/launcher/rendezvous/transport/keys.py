"""Lookup of the shared key with which launchers and their nodes authenticate each other."""

from __future__ import annotations

import contextlib
import errno
import hmac
import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from distroml.common.files import make_directory, write_durably
from distroml.common.host.disk.mounts import mount_of
from distroml.errors import ConfigError
from distroml.launcher.cluster import KEY_VARIABLE, Host
from distroml.launcher.rendezvous.notes import cache_directory
from distroml.security.credentials import load_cluster_keys, new_key, parse_key
from distroml.security.tokens import token_from
from distroml.security.trust import is_loopback
from distroml.spec.frameworks.torchrun import Line

HOW_TO_GIVE: Final = (
    f"give all hosts the same {KEY_VARIABLE} or --key-file ('openssl rand -hex 32' makes a key), "
    "or --insecure on a network that you trust"
)


@dataclass(frozen=True)
class Access:
    """The shared key and listen address that control who may join a run."""

    key: bytes = field(repr=False)
    """The shared key, which is empty with ``--insecure``."""
    only_at: str = ""
    """The loopback address to listen on, if other machines are kept out."""
    advice: str = HOW_TO_GIVE
    """What to do if another host has a different key."""

    def admin_token(self, job_key: str) -> str:
        """Derive a run's admin token. All hosts need the same one, since idempotency keys are scoped per caller."""
        return token_from(hmac.digest(self.key, f"admin token of {job_key}".encode(), "sha256"))


def access_of(line: Line, host: Host, endpoint_host: str) -> Access:
    """Load the shared key from ``--key-file`` or the environment.

    Launchers with a loopback endpoint need no explicit key, and share a generated per-user key instead.

    Raises:
        ConfigError: there is neither a usable key nor ``--insecure``.
    """
    if path := line.extra.get("key_file"):
        return Access(_first_key(Path(path)), advice=_advice_for(Path(path)))
    if text := host.environ.get(KEY_VARIABLE, "").strip():
        return Access(parse_key(text, KEY_VARIABLE, hint="'openssl rand -hex 32' makes a good one"))
    if line.extra.get("insecure"):
        return Access(b"")
    if is_loopback(endpoint_host):
        with contextlib.suppress(OSError):
            address = "127.0.0.1" if endpoint_host == "localhost" else endpoint_host
            return Access(_first_key(_created(_key_file(host.environ))), only_at=address)
    raise ConfigError(f"Several hosts need a shared key: {HOW_TO_GIVE}.")


def shared_key() -> Path:
    """Return the user's key file in a folder that hosts are likely to share, after creating it if it is missing.

    That is the home, or else the working directory, as in a container that has no home or one of its own.
    ``XDG_CACHE_HOME`` is ignored, since clusters often point it at a local disk.

    Raises:
        ConfigError: neither can hold a key.
    """
    in_home, in_folder = _key_file({}), _key_in_working_directory()
    is_home_alone = mount_of(in_home).is_unshared and not mount_of(in_folder).is_unshared
    if os.path.exists(in_home) or not is_home_alone:
        with contextlib.suppress(OSError):
            return _created(in_home)
    try:
        make_directory(in_folder.parent, 0o700)
        # Whoever else can write here could have chosen the key.
        if in_folder.parent.lstat().st_uid != os.geteuid():
            raise PermissionError(errno.EPERM, "it belongs to another user")
        if not in_folder.exists():
            (in_folder.parent / ".gitignore").write_text("*\n")
        return _created(in_folder)
    except OSError as error:
        raise ConfigError(
            f"The hosts' key can be kept neither in a shared home nor in {in_folder.parent} ({error.strerror}). "
            f"Write 'export {KEY_VARIABLE}=$(openssl rand -hex 32)' before srun."
        ) from None


def _advice_for(key_file: Path) -> str:
    folders = {_key_file({}): "home", _key_in_working_directory(): "working"}
    if key_file not in folders:
        return HOW_TO_GIVE
    return f"the hosts do not seem to share your {folders[key_file]} directory, so {HOW_TO_GIVE}"


def _key_file(environ: Mapping[str, str]) -> Path:
    return cache_directory(environ) / "key"


def _key_in_working_directory() -> Path:
    return Path(f".distroml-key-{os.geteuid()}", "key").absolute()


def _created(path: Path) -> Path:
    if not path.is_absolute():
        raise FileNotFoundError(errno.ENOENT, "the user has no home")
    if not path.exists():  # a home may be read-only on compute hosts
        make_directory(path.parent, 0o700)
        with contextlib.suppress(FileExistsError):
            write_durably(path, new_key().encode(), mode=0o600, overwrite=False)
    return path


def _first_key(path: Path) -> bytes:
    return load_cluster_keys(path, field="--key-file").all[0]
