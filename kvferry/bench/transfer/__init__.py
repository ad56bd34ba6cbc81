"""The transfer benchmark: kvferry, other libraries and baselines move the same pages between two local processes.

``workload`` selects the pages, and ``memory`` holds and verifies them. ``runner`` schedules the rounds over the ``contenders``,
each of which runs in two ``processes``. ``results`` aggregates the samples, and ``report`` and ``plot`` present them.

All contenders use the same warm regions, and are paused between their turns. Timing runs from the submit call to its
completion. It excludes building descriptor lists and opening kvferry's write windows. perftest posts at the same depth and
chain length, but reuses one buffer and does not verify it.

Read ``command.py`` first.
"""
