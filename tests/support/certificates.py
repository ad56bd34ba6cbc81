"""Valid and invalid mTLS credentials, and clients that present them without kvferry's own checks."""

import shutil
import ssl
import tempfile
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import grpc

from kvferry.security import PeerRole
from kvferry.security.authority import Authority

DAY = timedelta(days=1)
FILES = ("ca.crt", "tls.crt", "tls.key")


class Pki:
    """Has the directories router, sidecar, admin and server (no role), and expired and foreign (all roles). All trust the CA."""

    def __init__(self, root, hosts=("127.0.0.1",)):
        self.root = root
        self.authority = Authority.create()
        every_name = [role.dns_name for role in PeerRole]
        for role in PeerRole:
            self.authority.issue(root / role.value, f"test-{role.value}", [role.dns_name], DAY)
        self.authority.issue(root / "server", "test-server", hosts, DAY)
        self.authority.issue(root / "expired", "expired", every_name, timedelta(minutes=-1))
        Authority.create().issue(root / "foreign", "foreign", every_name, DAY)
        (root / "foreign/ca.crt").write_bytes(self.authority.pem)

    def __truediv__(self, name):
        return self.root / name

    def trust(self, *others):
        """Make every directory trust these PKIs as well as its own."""
        for path in self.root.glob("*/ca.crt"):
            path.write_bytes(b"".join(each.authority.pem for each in (self, *others)))

    def open_channel(self, name, target, server_role):
        """Return a stock gRPC channel that presents the certificate ``name``, or is "missing" one, or is "plaintext"."""
        options = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]
        if name == "plaintext":
            return grpc.aio.insecure_channel(target, options)
        pair = [] if name == "missing" else [(self / name / file).read_bytes() for file in ("tls.key", "tls.crt")]
        credentials = grpc.ssl_channel_credentials((self / "admin/ca.crt").read_bytes(), *pair)
        options.append(("grpc.ssl_target_name_override", f"{server_role}.kvferry.internal"))
        return grpc.aio.secure_channel(target, credentials, options)

    def create_context(self, name):
        context = ssl.create_default_context(cafile=self / "admin/ca.crt")
        context.check_hostname = False
        if name != "missing":
            context.load_cert_chain(self / name / "tls.crt", self / name / "tls.key")
        return context

    def load_unchecked(self, name):
        """Return a client's stand-in for ``Credentials``, which would refuse to load an invalid certificate."""
        return None if name == "plaintext" else SimpleNamespace(get=lambda: SimpleNamespace(client=self.create_context(name)))


def mount_secret(source, mount):
    """Publish the files of ``source`` as the kubelet does: by swapping the ``..data`` symlink and deleting its old target."""
    mount.mkdir(parents=True, exist_ok=True)
    link = mount / "..data"
    version = Path(tempfile.mkdtemp(dir=mount, prefix=".."))
    previous = link.resolve() if link.exists() else None
    for name in FILES:
        shutil.copy2(source / name, version / name)
        if not previous:
            (mount / name).symlink_to(f"..data/{name}")
    (mount / "..data_tmp").symlink_to(version.name)
    (mount / "..data_tmp").replace(link)
    if previous:
        shutil.rmtree(previous)
    return mount
