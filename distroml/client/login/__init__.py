"""Signing in: the OpenID Connect flows, and the file of saved credentials."""
