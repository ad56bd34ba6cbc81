"""Puts blocks and values into the store, and reads them."""
