"""A node: its record, inventory, platform and failures, and the roster of hosts."""
