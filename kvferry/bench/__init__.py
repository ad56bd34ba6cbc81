"""The benchmarks behind ``kvferry bench``, one subpackage each.

A subpackage has its options in ``config`` and its entry point in ``command.run``. The doorbell microbenchmark has no command.
"""
