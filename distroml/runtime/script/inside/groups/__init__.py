"""The process groups that a script gets in place of torch's own, and the timeouts of their waits.

``wrapper`` is their base. A ``detachable`` group can answer from a recording, and replay derives its own from that.
"""
