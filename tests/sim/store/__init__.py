"""Runs real sidecars and clients in simulated time, over drives and processes that fail, and checks what every read returns."""
