"""A node that waits for a chunk as long as a test may take.

Nodes ask a bucket again after two seconds of silence, and go to the bucket when a peer takes a second. On a busy machine both
happen with moto on loopback, and the meter counts the abandoned answers too. Without them, only a defect fetches a chunk twice.
"""

from __future__ import annotations

from unittest.mock import patch

from distroml import node
from distroml.runtime.datasets.cache.server.peers import fetching
from distroml.runtime.datasets.stores.s3 import store as s3

PATIENCE_S = 180.0


def main() -> None:
    """The process."""
    with (
        patch.multiple(s3, FIRST_SILENCE_S=PATIENCE_S),
        patch.multiple(fetching, REPLY_TIMEOUT_S=PATIENCE_S, FOLLOW_S=PATIENCE_S),
    ):
        node.main()
