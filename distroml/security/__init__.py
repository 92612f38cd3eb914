"""Authentication: the cluster's key, certificates, and what is read from them.

How a connection uses them belongs to whoever opens it (``consensus``, ``http``).
"""
