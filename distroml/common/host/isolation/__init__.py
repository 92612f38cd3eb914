"""Unix users, mount namespaces and sandboxes."""
