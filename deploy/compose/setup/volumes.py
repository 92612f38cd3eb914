"""The volumes with secrets: one has the originals, and each service has one with copies of what it needs."""

import os
import secrets
from pathlib import Path

from distroml.security.certificates import write_new

VOLUMES = Path("/secrets")
ORIGINALS = VOLUMES / "originals"
NODES = ("a", "b", "c")
S3_ACCESS_KEY = "distroml"
# The user that each service's image runs as.
USER_IDS = {
    **dict.fromkeys((*NODES, "cli"), 10001),
    "grafana": 472,
    "postgres": 999,
    "prometheus": 65534,
    "s3": 1000,
}


def password(service: str) -> str:
    """Random at the first start, and the same from then on."""
    file = ORIGINALS / f"{service}-password"
    if not file.exists():
        write_new(file, secrets.token_hex(24).encode(), mode=0o600, force=False)
    return file.read_text()


def give(service: str, files: dict[str, str]) -> None:
    """Write files that only this service can read. It may be running, so each appears whole and with its owner."""
    for name, text in files.items():
        draft = VOLUMES / service / f".{name}"
        write_new(draft, f"{text.strip()}\n".encode(), mode=0o600, force=True)
        os.chown(draft, USER_IDS[service], -1)
        draft.replace(draft.with_name(name))
