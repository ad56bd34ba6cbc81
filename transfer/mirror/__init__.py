"""Turns the KV events of an engine into runs of hashes. Engines do this for their feed, and routers for engines without one."""
