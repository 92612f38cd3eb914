"""How long ``/ready?leader=optional`` may say that a node answers reads."""

from distroml.http.auth.authenticator import Authenticator
from tests.http.auth.tokens import found
from tests.http.node import MemoryNode


async def test_with_accounts_reads_are_allowed_for_as_long_as_they_may_be_stale() -> None:
    node, now_s = MemoryNode(), 0.0
    authenticator = Authenticator(node, stale_reads_s=900, monotonic=lambda: now_s)
    assert authenticator.allows_reads()
    found(node)
    await authenticator.keep_lease()
    now_s = 900.0
    assert authenticator.allows_reads()
    now_s = 901.0
    assert not authenticator.allows_reads()
