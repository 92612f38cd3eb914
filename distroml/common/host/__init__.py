"""What the machine, or the container, allows a node (CPUs, memory, open files, children to reap), and the kernel's
means of confining a process: users, mount namespaces and control groups. Also advice to the kernel that makes
new processes quick."""
