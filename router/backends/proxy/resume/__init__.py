"""Resumes and moves requests on engines that have kvferry's plug-in. :mod:`kvferry.common.protocol.trails` has the protocol.

A ``trail`` keeps the records of the events that the client has received. ``moves`` takes requests off instances that are leaving,
and ``rebalancing`` off those whose duty calls for it. Both take a ``movable`` through the steps in ``handover``. A ``backlog``
keeps what the source sends until its request has moved or stayed.

Read ``trail`` first.
"""
