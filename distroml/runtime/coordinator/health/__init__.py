"""What the leader does about failures that do not crash: it records them, and keeps ranks off faulty and slow hosts."""
