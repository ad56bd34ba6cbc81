"""Mirrors: the router's copies of the engines' prefix caches. Read ``feed`` first.

A *feed* is the stream from kvferry's plug-in: a snapshot of the cache, followed by its changes. For an engine without one,
``published`` interprets the KV events that ``kv_events``, one level up, receives. ``search`` looks a prompt up in all mirrors.
"""
