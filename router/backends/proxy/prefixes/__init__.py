"""Exact routing: gets the tokens of a prompt from an engine, and finds the instances that cache its prefix."""
