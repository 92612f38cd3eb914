"""The state directory's protocol on up to 1,024 hosts, in virtual time and with counted file calls.

The hosts run the product's admission, lease, ownership, writer and pruning. Their threads, clocks, arenas and store are
simulated. ``python -m tests.sim.states 64 1024`` prints the counts.
"""
