"""Brings a script through its marked loops to the place of a snapshot, from its top or from a discarded step."""
