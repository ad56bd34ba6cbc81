"""Admission control: decides whether a request runs now, waits in a fair queue, or gets HTTP 429. Read ``controller`` first.

A *lane* is the set of requests that compete for the same instances. Each has a ``queue``, in which tenants take turns by weight.
``room`` says when an instance is full, and ``shares`` whether a tenant holds more than its share. ``gate`` suspends the waiting
requests, and a ``permit`` is one request's right to run. ``pressure`` reports the load of each pool to autoscalers.
"""
