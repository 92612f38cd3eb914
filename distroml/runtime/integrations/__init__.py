"""Systems that a cluster sends data to: PostgreSQL, webhooks and experiment trackers."""
