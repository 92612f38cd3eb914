"""Chaos tests: inject faults into a cluster of real processes and check that its guarantees hold.

``cluster`` and ``network`` run the nodes under test. ``schedule`` generates faults from a seed, and ``faults`` injects
them. ``workload`` acts as the clients, and ``observers`` monitor the cluster. All of them write ``records`` to one
history, which ``checkers`` verify and ``report`` renders. A saved history can be checked again without a cluster.

README.md has the fault model.
"""
