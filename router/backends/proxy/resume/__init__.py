"""Resumes and moves requests on engines that have kvferry's plug-in. :mod:`kvferry.common.protocol.trails` has the protocol.

A ``trail`` keeps the records of the events that the client has received. ``moves`` takes requests off instances that are leaving,
and a ``backlog`` keeps what such an instance sends until its request has moved or stayed.

Read ``trail`` first.
"""
