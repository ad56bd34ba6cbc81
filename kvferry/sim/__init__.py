"""``kvferry sim``: a discrete-event simulator of a disaggregated cluster, which runs the production placement policies."""
