"""Which ranks belong near each other, and which apart: on nodes that reach each other, in zones, racks and switches. Pure."""
