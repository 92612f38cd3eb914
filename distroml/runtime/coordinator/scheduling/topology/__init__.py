"""Hosts and the constraints between them: connectivity, worker versions, zones and racks. Pure."""
