"""``distroml up`` and ``down``: a cluster on hosts that offer nothing but ssh and Python.

``hosts_file`` and ``plan`` decide what runs where, and ``saved`` remembers it. ``up`` and ``down`` carry that out by
sending the program ``on_host`` through a ``connection``, with a ``release`` where DistroML is to be installed.
"""
