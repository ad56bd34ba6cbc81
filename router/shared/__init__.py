"""The state that routers share through the directory, so that they act as one.

``topics`` has each router's copy, which is all that requests read. ``state`` keeps the copies equal in the background, through
``redis_store``. ``peers`` and ``suspensions`` are the topics that affect routing; :mod:`kvferry.router.admin` has the others.

Read ``topics`` first.
"""
