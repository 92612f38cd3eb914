"""The nodes of one `distroml-run` on up to a thousand hosts, in virtual time, with the traffic of each host counted.

Every host has the product's links, proposer, reporter, observations and probe table. The five voters also have its Raft,
state machine, relay and coordinator. A learner's Raft is a stand-in that acknowledges entries and takes the states that the
voters have derived, and scripts stand in for the agents and their ranks. History, the API and TLS are left out.

`python -m tests.sim.hosts 1024` prints the counts, and the CPU time of the voters.
"""
