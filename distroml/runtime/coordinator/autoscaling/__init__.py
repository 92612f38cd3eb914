"""Autoscaling: forecasts of missing and idle capacity, and the resizing of pools to match."""
