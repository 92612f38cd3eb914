"""Planning a recovery after a rendezvous, and transferring state between ranks."""
