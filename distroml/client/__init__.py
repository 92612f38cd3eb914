"""The client of the HTTP API, for users' own programs and for the command line.

``calls`` has its methods, ``transport`` finds a node that responds, and ``login`` gets credentials. ``code`` packs a
directory and ``submission`` checks a job before it is sent. ``distroml.submit`` belongs to ``sdk``.
"""

from distroml.client.asynchronous import AsyncClient, Json
from distroml.client.blocking import Client
from distroml.client.calls.checkpoints import SAVE_TIMEOUT_S

__all__ = ["SAVE_TIMEOUT_S", "AsyncClient", "Client", "Json"]
