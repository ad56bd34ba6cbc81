"""Parts of the mirrors of engines' prefix caches. ``kv_events`` and ``rank_events``, one level up, are the others."""
