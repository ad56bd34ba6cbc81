"""``kvferry sim live``: checks the simulator against real routers over mock engines.

Read ``command.py`` first.
"""
