"""The fronts of frameworks: one folder each, with common code in ``shared``. ``accelerate`` is a small, whole example.

A new framework needs a row in ``installing.FRONTS``, and a folder whose ``install`` hooks its loop such that it

1. calls ``controller.observe_framework``, with ``observe_sharding`` if no rank has the whole model, and
   ``fall_back`` with an entry of the catalog of obstacles for whatever it cannot serve;
2. lists its models, optimizers and other state in one ``Inventory``;
3. calls ``controller.recovery.step_boundary`` before each step, and ``end_of_training`` after the last;
4. skips ahead to the step and position that ``controller.recovery.steer`` returns, if it returns any;
5. calls ``before_save`` before a checkpoint, or ``check_for_saves`` before each boundary if the script saves by itself;
6. passes each choice that depends on existing files through ``decide``;
7. runs a sharded loop through ``controller.run_loop``, if it can enter that again without the framework's setup;
8. keeps its global batch on another number of ranks with ``shared.resizing`` and ``controller.move_goal``, or else gives
   ``controller.observe_resizes`` an obstacle.

A loader's position is part of the inventory, and ``state.loaders`` tracks it. Hooks belong to the feature ``IN_PLACE``, and
each is listed in ``injected.hooks.table``.

The fronts rely on private methods. They probe for those (``inside.probing``) rather than check version numbers.
"""
