"""One node: what it is made of (``composition``), how that starts and stops (``lifecycle``), how it joins and leaves the cluster
(``registration``), its process (``process``) and how that ends (``endings``).

The services behind the API are here too (``services``, ``history_view``, ``checkpoint_files``). The
HTTP layer belongs to ``http``, and training to ``runtime``.
"""

from distroml.node.process import main

__all__ = ["main"]
