"""What the leader knows from reports: liveness, hangs, clocks and worker versions."""
