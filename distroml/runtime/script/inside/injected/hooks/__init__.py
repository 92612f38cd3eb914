"""The means by which DistroML hooks into a script's process, and the table of all hooks.

A hook belongs to a feature of ``table``, which lists its target. It is installed through that feature:

- ``FEATURE.observe(owner, name, before=..., after=...)`` watches the calls of a function, and cannot affect them.
- ``FEATURE.steer(owner, name, around)`` replaces a function, and ``FEATURE.replace`` any attribute.
- ``FEATURE.note(target)`` lists a hook that a library registers itself, such as an optimizer's. If it observes, it does its
  work through ``FEATURE.safely``.
- ``workdir.events.subscribe(FEATURE, ...)`` follows what the script does to files.

There are no audit hooks. Python cannot remove one, and calls it for every ``id()``, which doubles the time of ``deepcopy``.
"""
