"""Shared support for route handlers: the route table, writes, pagination, errors and special responses."""
