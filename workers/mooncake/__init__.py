"""Mooncake Store's Python API on kvferry's store, for engines that support no other. See docs/start/lmcache.md.

Start with ``store``, which has the API. ``memory`` views the caller's pointers, ``client`` reaches the sidecar, and ``settings``
configures the client. ``__main__`` runs a command with the folder ``overlay`` on its Python path, which replaces
``mooncake.store`` with this implementation. No other process is affected.
"""
