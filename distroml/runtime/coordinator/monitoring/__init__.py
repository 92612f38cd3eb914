"""The leader's monitoring of node reports: liveness, hangs, clocks and worker versions."""
