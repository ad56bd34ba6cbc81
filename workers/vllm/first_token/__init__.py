"""Lets a decode instance send the token that its prefill instance has sampled, instead of running a step to sample it again.

``rank`` attaches the token to the hand-off, and ``scheduler`` turns it into output once the KV has arrived.
``docs/design/first-token.md`` says why the result is that of one engine.
"""
