"""The deterministic simulator: whole clusters of the product's own classes in one process and virtual time.

Only clock, sockets and disk are replaced. One seed gives one run, bit for bit:

    world (time, events, trace) ── loop (asyncio of one process) ── process (RaftNode, Proposer, Replica)
                                ├─ disk (what survives kill and power loss)
                                ├─ streams | lossy (the network under PeerLinks, or in its place)
                                ├─ faults (the schedule is data, so it shrinks) ── nemesis
                                └─ invariants + workload (what must hold, and clients that check it)

`python -m tests.sim` runs many seeds; for each that fails, it prints the command that replays it. `--mutant` first
removes a fix from the product, to check that the simulator finds the bug. `tests.consensus.lone` runs a single Raft
core, whose peers the test plays.
"""
