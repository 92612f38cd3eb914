"""History on one node's disk: streams, segments and eviction."""
