"""Exact routing: gets the tokens of a prompt from an engine, and finds the instances that cache them. Read ``finder`` first.

``tokenizing`` and ``renderers`` get the tokens. A *known prompt* is an earlier turn whose tokens the router remembers, so that
only the new end is tokenized (``known_prompts``), or nothing at all (``next_turns``). A conversation's *home* is the instance
that all routers choose for it when they know nothing else (``homes``).
"""
