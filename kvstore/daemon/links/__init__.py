"""Measures the network to other sidecars for the routers, and steers KV off the rails that they name."""
