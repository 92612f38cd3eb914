"""A server for the clients of torch's ``TCPStore``, through which the ranks of a script find each other.

It is written in Python so that workers need no torch. Torch's own server would also have to match the script's version.
"""
