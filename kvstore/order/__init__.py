"""Orders writes and deletions across sidecars, so that none serves data that was overwritten or deleted.

A *stamp* is a timestamp on the clock that all sidecars share. A *change* records that a client wrote or deleted one key. An
*erase* deletes all data in a *scope*, such as a tenant or a model, and its record is called a *floor*. The logs of changes are
bounded, and a log's *horizon* is the timestamp of the newest entry that it has dropped.

docs/design/deletion.md explains the design. Read ``stamps.py`` first, and then ``floors.py``. ``daemon.order`` applies these
records in a sidecar.
"""
