"""The state that routers share through the directory, so that they act as one.

``topics`` has each router's copy, which is all that requests read. ``state`` keeps the copies equal in the background, through
``redis_store``. ``streams`` carries what cannot wait for that. Without Redis, ``saved`` keeps some topics across restarts. Each
package defines its own topics.

Read ``topics`` first.
"""
