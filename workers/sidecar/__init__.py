"""An engine's side of the sidecar protocol, which the Python client and the connectors share.

A ``session`` keeps one pool attached. ``holds`` has the calls on a store pool, ``transfers`` those on a transfer pool, and
``endpoint`` carries calls between engines. All of it runs on an event loop, as ``tasks``.
"""
