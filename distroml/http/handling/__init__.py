"""What route handlers share: the route table, writes, pagination, errors and special responses."""
