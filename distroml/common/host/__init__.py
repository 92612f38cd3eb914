"""What the machine, or the container, allows a node (processors, memory, open files, children to reap), and the kernel's
means of confining a process: users, mount namespaces and control groups. Also advice to the kernel that makes
new processes quick."""
