"""``kvferry bench handoff``: whole hand-offs from engine to engine, through both sidecars."""
