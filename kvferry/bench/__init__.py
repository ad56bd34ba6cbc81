"""The benchmarks behind ``kvferry bench``, one subpackage each.

A subpackage has its options in ``config`` and its entry point in ``command.run``.

A *contender* is one of the systems or configurations that a benchmark compares. Read ``transfer/command.py`` first.
"""
