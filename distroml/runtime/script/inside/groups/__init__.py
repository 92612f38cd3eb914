"""What all recoveries need in order to put a process group of DistroML's in the place of torch's own."""
