"""Admission control: decides whether a request runs now, waits in a fair queue, or gets HTTP 429. Read ``controller`` first.

A *lane* is the set of requests that compete for the same instances. Each has a ``queue``, in which tenants take turns by weight.
``lanes`` keeps track of the open requests, and ``shares`` says whether a tenant holds more than its share. ``room`` says when an
instance is full, and ``capacity`` when all those of a model are. ``sessions`` defers the requests that would thrash the caches,
by what ``turns`` has learned.
``shedding`` chooses the request to reject at one of the ``limits``.
``gate`` suspends the waiting requests, and ``peers`` has the other routers' work. ``pressure`` reports the load
of each pool to autoscalers, and ``sizing`` estimates how many instances it needs. ``on_demand`` says which requests
wait for an autoscaler to start the first one.
"""
