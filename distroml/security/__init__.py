"""Authentication primitives: cluster keys, certificates, tokens and identity providers.

The code that opens a connection (``consensus``, ``http``) decides how to use them.
"""
