"""Chooses the instances of each request by load and cached prefixes. Read ``scheduler`` first.

A *demand* is what a request needs, including its *hit ratios*: the fraction of its prompt that each instance caches.
``candidates`` lists the instances that may serve it, and a ``policy`` chooses among them: ``least_load``, ``joint`` or a plug-in.
A *local prefill* runs on the decode instance, without a hand-off. A *flight* is a dispatched attempt. It counts as load on its
instances, and its timings train the ``estimates`` from which ``forecast`` predicts latencies.

``history`` and ``index`` supply hit ratios, ``ranks`` chooses a data-parallel rank, and ``peers`` adds other routers' flights.
"""
