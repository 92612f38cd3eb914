"""A node: its record, inventory, location, platform and failures, and the roster of hosts."""
