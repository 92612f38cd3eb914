"""Authentication (tokens, browser sessions, identity providers) and authorization of requests."""
