"""The order of puts, deletes and erases in a fleet. docs/design/deletion.md explains it.

A *stamp* is a timestamp on the fleet's shared clock. A *change* records a put or delete of one value, and a *floor* records an
erase of a whole *scope*. A log's *horizon* is the latest stamp that it has dropped. Read ``stamps.py`` first, and then
``floors.py``. ``daemon.order`` applies these records in a sidecar.
"""
