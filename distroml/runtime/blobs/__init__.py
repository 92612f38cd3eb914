"""Code and the files of scripts, by their contents, on the disks of several nodes."""
