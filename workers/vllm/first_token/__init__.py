"""Lets a decode instance send the token that its prefill instance has sampled, instead of running a step to sample it again.

Start with ``scheduler``, which *adopts* the token: it turns the token into output once the KV has arrived. ``rank`` attaches the
token to the hand-off, and ``settings`` checks that both instances sample alike. ``docs/design/routing.md`` says why the
result equals that of a single engine.
"""
