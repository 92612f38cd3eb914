"""Raft: ``core`` is one node without I/O, and ``driver`` runs it in the event loop.

A vote or an acknowledgement never leaves a node before it is on disk. The first start needs all voters, because only
together can they tell a new data directory from a lost one. After that, a cluster survives the loss of a minority of
its directories, at any time and in any order (``voter_proofs``). If a majority is lost at once, acknowledged data may
be gone, and the cluster stops.

Applying a change takes time in proportion to the number of jobs. To bound the time of a restart, a node with many jobs
takes its Raft snapshots early. Encoding a large state takes longer than a leader may go without heartbeats, so a paced
background thread does it.
"""
