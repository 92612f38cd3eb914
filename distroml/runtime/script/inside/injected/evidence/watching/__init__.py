"""The evidence for two warnings: a loss or weights that are not finite, and a rank that keeps the others waiting.

``replicas`` has the evidence for the warnings that the ranks do not train one model.

Nothing here changes a result or waits for a GPU during training. ``watch`` connects the other modules to torch.

In lockstep, all step times are equal, so a rank's own time is its step without its waits. Lower quartiles ignore
evaluations and ranks that take turns. A sleep inside the backward pass looks like waiting, and is missed. Short steps on
a CPU are timed in bursts, but every loss is read.
"""
