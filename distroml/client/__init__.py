"""The client of the HTTP API, for people's own programs and for the command line.

What a call means belongs here, and how it finds a node that answers (``transport.session``, ``failover``). So does what has to be
done on the user's machine: packing (``code``), checking (``submission``) and the Python API (``sdk.jobs``). What the command line
prints belongs to ``cli``.
"""

from distroml.client.asynchronous import AsyncClient, Json
from distroml.client.blocking import Client
from distroml.client.calls.checkpoints import SAVE_TIMEOUT_S

__all__ = ["SAVE_TIMEOUT_S", "AsyncClient", "Client", "Json"]
