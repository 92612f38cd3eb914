"""``python -m bench hosts``: what the control plane costs with up to a thousand hosts."""
