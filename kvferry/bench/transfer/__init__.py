"""The transfer benchmark: kvferry, other libraries and baselines move the same pages between two local processes.

``workload`` selects the pages, and ``memory`` holds and verifies them. ``runner`` schedules the rounds over the ``contenders``,
each of which runs in two ``processes``. ``results`` aggregates the samples, and ``report`` and ``plot`` present them.

Read ``command.py`` first.
"""
