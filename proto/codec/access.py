"""Which roles may call each RPC under mTLS, and which role must serve it. A method without a rule is denied."""

from __future__ import annotations

from kvferry.security import PeerRole

_ROUTER = PeerRole.ROUTER
_SIDECAR = PeerRole.SIDECAR
_ADMIN = PeerRole.ADMIN
_PREFIX = "/kvferry.v1."

# Routers may do what administrators may, because they carry out the requests of the admin API.
RULES: dict[str, tuple[PeerRole, ...]] = {
    "AdminService": (_ADMIN, _ROUTER),
    "AttachmentService": (),  # No role may call it over the network, because it is meant for Unix sockets.
    "ConnectorService/AwaitStart": (_ROUTER,),
    "ConnectorService/Decline": (_ROUTER, _SIDECAR),
    "ConnectorService/GetHandoff": (_ROUTER,),
    "ConnectorService/LocateChannel": (_SIDECAR,),
    "DaemonService/CopyPrompt": (_ADMIN, _ROUTER),
    "DaemonService/Drain": (_ADMIN, _ROUTER),
    "DaemonService/EraseScope": (_ADMIN, _ROUTER),
    "DaemonService/EvictPrompt": (_ADMIN, _ROUTER),
    "DaemonService/FetchBlocks": (_SIDECAR,),
    "DaemonService/FindBlocks": (_ADMIN, _ROUTER, _SIDECAR),
    "DaemonService/GetLookups": (_ADMIN, _ROUTER),
    "DaemonService/GetStatus": (_ADMIN, _ROUTER, _SIDECAR),
    "DaemonService/ListErases": (_ADMIN, _ROUTER),
    "DaemonService/ListPools": (_ADMIN, _ROUTER),
    "DaemonService/ListPrompts": (_ADMIN, _ROUTER),
    "DaemonService/LocateBlocks": (_ADMIN, _ROUTER),
    "DaemonService/MapBlocks": (_ADMIN, _ROUTER),
    "DaemonService/PinPrompt": (_ADMIN, _ROUTER, _SIDECAR),  # A draining sidecar passes its pins on.
    "DaemonService/Prefetch": (_ROUTER,),
    "DaemonService/SyncOrder": (_SIDECAR,),
    "DaemonService/DropValues": (_SIDECAR,),
    "DirectoryService/Announce": (_SIDECAR,),
    "DirectoryService/ListNodes": (_ADMIN, _ROUTER, _SIDECAR),
    "DirectoryService/Locate": (_ADMIN, _ROUTER, _SIDECAR),
    "DirectoryService/LocateEach": (_SIDECAR,),
    "DirectoryService/LocateInTurn": (_SIDECAR,),
    "DirectoryService/ReportInventory": (_SIDECAR,),
    "DirectoryService/Withdraw": (_SIDECAR,),
    "LinkService/CloseProbe": (_SIDECAR,),
    "LinkService/OpenProbe": (_SIDECAR,),
    "LinkService/ReportLinks": (_ADMIN, _ROUTER),
    "WorkerService": (),
}
"""The roles that may call a method, or every method of a service."""


def get_caller_roles(path: str, *, from_localhost: bool = False) -> tuple[PeerRole, ...]:
    """Return the roles that may call the method at ``/PACKAGE.SERVICE/METHOD``."""
    name = path.removeprefix(_PREFIX)
    roles = RULES.get(name, RULES.get(name.partition("/")[0], ()))
    # A pod's preStop hook drains its own sidecar, and has no other certificate.
    return (*roles, _SIDECAR) if from_localhost and name == "DaemonService/Drain" else roles


def get_server_role(path: str) -> PeerRole:
    """Return the role that a client requires of the server, so that a sidecar cannot pose as a router."""
    return _ROUTER if path.startswith((f"{_PREFIX}AdminService/", f"{_PREFIX}DirectoryService/")) else _SIDECAR
