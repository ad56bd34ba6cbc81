"""The router: serves the OpenAI API and splits each request between a prefill and a decode instance. Read ``app`` first.

A request enters through ``api``, waits in ``admission``, gets its instances from ``scheduling``, and runs in ``request``, which
calls the engines through one of the ``backends``. ``fleet`` knows the instances, and ``shared`` exchanges state with other
routers. ``admin``, ``audit``, ``links`` and ``misses`` serve the operator. ``native`` exposes the compiled prompt parser and
stream relay. docs/design/architecture.md gives the order in which the packages may import each other.

A module that says "Pure" uses no clock, threads or I/O. Its caller passes the time in.
"""

from kvferry.common.interpreter import require_python_311

require_python_311("the router")
