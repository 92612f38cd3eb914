"""Simulates the launchers of ``distroml-run`` in virtual time.

The rendezvous state and the ``Member`` are the product's. The hosts, the network and the nodes' cluster are models.
"""
