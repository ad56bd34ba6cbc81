"""Lets a router place requests as if it had also placed those of the other routers. Pure.

An engine reports only how many requests it has, and seconds late. So each router's ``outbox`` collects its own dispatches and
their progress as ``messages``, and the others replay them in a ``mirror``. Whatever is lost still shows in the engines' counts.

Read ``outbox`` first.
"""
