"""How a request reaches a cluster: target, credentials, failover between nodes, responses and streams."""
