"""Heartbeats and expiry of workers that an external launcher starts."""
