"""Code shared by the framework integrations: guarded hooks, and the handling of gradients, saves, sharding and resizes."""
