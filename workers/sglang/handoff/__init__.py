"""SGLang's prefill/decode transfer backend, on the hand-off API of :class:`kvferry.Client`.

Prefill ranks publish their addresses in SGLang's bootstrap server. A decode rank allocates pages and requests the hand-off that
is named after the bootstrap room. Only then does the prefill side schedule the request: if it ran ahead, each side could fill
its cache with requests that the other has no room for. The first token follows with the last pages.
"""
