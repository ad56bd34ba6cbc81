"""Chooses the instances of each request. Read ``scheduler`` first, and then ``cost``.

A *demand* is what a request needs, including its *hit ratios*: the fraction of its prompt that each instance caches.
``candidates`` lists the instances that may serve it, and a ``policy`` chooses among them: ``least_cost``, ``least_load`` or a
plug-in. A *local prefill* runs on the decode instance, without a hand-off. A *flight* is a dispatched attempt, and counts as load
on its instances. From that load and the estimates, ``forecast`` predicts latencies and ``cost`` prices them.

``history`` and ``index`` supply hit ratios, ``ranks`` chooses a data-parallel rank, ``moves`` finds better instances for running
streams, and ``peers`` adds other routers' flights, which ``sharing`` carries. ``network`` estimates transfers. ``duties``
only describes the result.
"""
