"""An engine's connection to its sidecar, which the Python client and the connectors share.

An ``attachment`` maps one pool and makes calls on it over the fastest socket, and is renewed whenever the sidecar
restarts. ``holds`` has the calls on a store pool, and ``endpoint`` carries calls between engines. All of it runs on an event
loop, as ``tasks``.

``embedded`` runs a sidecar as a child process, which ``guard`` cleans up after. ``managed`` does that for the ranks of an engine,
with the options that ``sidecar_options`` reads and ``managed_options`` completes.
"""
