"""Text as people, editors and env files save and type it: one reader for specifications, settings, keys and bodies.

``decoding`` turns bytes into text, ``documents`` parses JSON, YAML or TOML into fields, ``values``
reads one typed value, and ``lookalikes`` names characters that look like others.
"""
