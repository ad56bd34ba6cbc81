"""``kvferry verify``: sends prompts through every route of a running fleet, and has the router audit their KV.

A *route* is one way in which an instance gets KV, such as a hand-off or a load from the store. Read ``command.py`` first.
"""
