"""Host termination notices from signals, files and drains, and a poller for cloud notices."""
