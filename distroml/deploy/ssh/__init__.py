"""The implementation of ``distroml up`` and ``down``, for hosts that have only ssh and Python.

``hosts_file`` and ``plan`` decide what runs where, and ``saved`` stores that plan. ``up`` and ``down`` execute it by
sending the ``on_host`` program through a ``connection``, along with a ``release`` if DistroML must be installed.
"""
