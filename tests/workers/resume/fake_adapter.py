"""An engine adapter that lets the resume middleware record every route."""

from kvferry.common.protocol.trails import Feature


class Adapter:
    def start(self, middleware):
        return {Feature.RESUME}

    def list_conditions(self):
        return []

    def can_record(self, path):
        return True
