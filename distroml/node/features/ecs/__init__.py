"""Logs in the Elastic Common Schema: the lines of a node and of its ranks, and the files from which a shipper takes them."""
