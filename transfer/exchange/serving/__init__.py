"""The parts of :class:`~kvferry.transfer.exchange.offers.OfferTable`, the prefill sidecar's state machine. Pure (no I/O).

Each module uses only those above it:

``completion``, ``records``: The state of one offer and of one request, and the commands of the current event.
``staging``: The copies to host memory that the rank has been asked for.
``queue``: The requests that wait for their turn on the link.
``requests``: The open requests, their transitions and their responses.
``reporting``: The reports of transfers, and the peers for which GPUDirect has failed.
``book``: The open offers, from their announcement to their release.
``watches``: Serves requests for a prefill's progress.
``deliveries``: Serves requests for KV, from one transfer to the next and to the confirmation.
``matching``: Admits requests, joins them with their offers, and passes them to what serves them.
"""
