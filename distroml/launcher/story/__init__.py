"""What the launcher says about its run while it lasts, and the record that it leaves."""
