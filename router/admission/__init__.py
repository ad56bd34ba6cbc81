"""Admission control: decides whether a request runs now, waits in a fair queue, or gets HTTP 429."""
