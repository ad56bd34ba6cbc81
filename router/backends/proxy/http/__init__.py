"""The HTTP/1.1 client for the engines. aiohttp's own takes more CPU time than all the decisions about a request.

``session`` opens and reuses connections, ``connection`` sends one request at a time and parses its response with llhttp, and
``response`` hands that to the reader.

Read ``session`` first.
"""
