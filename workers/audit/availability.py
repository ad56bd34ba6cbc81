"""Reports whether an engine can follow the routers' audits."""

from kvferry.common.protocol.audits import KEY_VARIABLE
from kvferry.common.protocol.features import OptionalFeature
from kvferry.workers.audit.orders import read_key
from kvferry.workers.features import report_off


def report_missing_key() -> None:
    """Report that audits are off if the engine has no audit key."""
    if not read_key():
        report_off(OptionalFeature.AUDITS, f"the engine has neither {KEY_VARIABLE} nor KVFERRY_ADMIN_KEY", is_expected=True)
