"""Chat support for ``prepare``: parsing messages, rendering templates, and finding the tokens to train on."""
