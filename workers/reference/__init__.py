"""The reference engine: a small torch inference engine, and the worked example of an engine on kvferry's client.

Start with ``instance``, which follows a request through the store and a hand-off. ``server`` is its HTTP API, with ``schema``,
``jobs``, ``text`` and ``replies``. ``engine`` runs the steps that ``scheduler`` plans, on a ``model``. Only ``loader``,
``runner`` and the modules that those import need torch.
"""
