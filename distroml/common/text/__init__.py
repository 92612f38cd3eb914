"""Parsing and formatting of human-written text: specifications, settings, keys and request bodies.

``decoding`` turns bytes into text, ``documents`` parses JSON, YAML or TOML into fields, ``values``
reads one typed value, and ``lookalikes`` names characters that look like others.
"""
