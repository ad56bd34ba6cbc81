"""Loading, reloading and issuing certificates, and the warnings about them."""

import os
import shutil
import subprocess
from datetime import timedelta

import pytest

from kvferry import cli, security
from kvferry.cli.checks import mtls
from kvferry.errors import ConfigError
from kvferry.security import Credentials, PeerRole
from kvferry.security.authority import read_hosts
from kvferry.security.reloading import Reloading
from kvferry.security.roles import Principal
from tests.support.certificates import FILES, Pki, mount_secret


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("expired", "certificate has expired"),
        ("foreign", "unable to get local issuer"),
        ("admin", "requires the role router, but .* has the role admin"),
        ("server", "has no role"),
        ("absent", "cannot read .*ca.crt"),
        (".", "Did you mean .*/router"),
    ],
)
def test_unusable_certificate_is_refused_at_start(pki, name, reason):
    with pytest.raises(ConfigError, match=reason):
        Credentials(pki / name, PeerRole.ROUTER)


@pytest.mark.parametrize("file", FILES)
@pytest.mark.parametrize(
    "corrupt", [lambda pem: b"", lambda pem: pem[:100], lambda pem: pem[:40] + pem[80:], lambda pem: pem * 9999]
)
def test_corrupt_pem_file_is_refused_with_its_file_name(pki, file, corrupt):
    path = pki / "admin" / file
    path.write_bytes(corrupt(path.read_bytes()))
    with pytest.raises(ConfigError, match=file):
        Credentials(path.parent)


def test_pem_may_have_comments_crlf_and_a_byte_order_mark(pki):
    before = Credentials(pki / "admin").get()
    for path in (pki / "admin").iterdir():
        path.write_text(f"# Zertifikat für Tests\n{path.read_text()}\n", "utf-8-sig", newline="\r\n")
    after = Credentials(pki / "admin").get()
    assert (after.ca, after.chain, after.key) == (before.ca, before.chain, before.key)


@pytest.mark.parametrize("name", ["*.kvferry.internal", "admin.kvferry.internal.example.com", "x.admin.kvferry.internal"])
def test_only_an_exact_dns_name_grants_a_role(name):
    assert Principal.from_names(["admin.kvferry.internal"], [name, "Router.KVFERRY.internal"]).roles == {PeerRole.ROUTER}


def test_bad_update_keeps_the_previous_certificate_and_warns_once(pki, tmp_path, caplog):
    security.configure(mount := mount_secret(pki / "router", tmp_path / "mount"), PeerRole.ROUTER)
    credentials = security.get_credentials()
    first = credentials.get()
    shutil.copy(pki / "admin/tls.key", mount / "tls.key")
    assert credentials.get() is credentials.get() is first
    assert caplog.text.count("key values mismatch") == 1
    assert "was not loaded" in security.list_warnings()[0]
    mount_secret(Pki(tmp_path / "next") / "router", mount)
    assert credentials.get().ca != first.ca
    assert security.list_warnings() == []


def test_files_that_change_during_a_load_are_read_again(tmp_path):
    (path := tmp_path / "file").write_text("old")

    def parse():
        if (text := path.read_text()) == "old":
            path.write_text("newer")
        return text

    assert Reloading([path], parse).get() == "newer"


@pytest.mark.usefixtures("new_process")
def test_doctor_reports_missing_invalid_and_expiring_certificates(pki):
    without_token = mtls.examine(None, has_other_hosts=True)
    assert "KVFERRY_TOKEN" in without_token.hint
    assert not without_token.prevents_serving
    assert "has the role sidecar" in mtls.examine(None, has_other_hosts=False).why
    assert mtls.examine(pki / "expired", has_other_hosts=False).prevents_serving
    pki.authority.issue(pki / "admin", "ops", [PeerRole.ADMIN.dns_name], timedelta(seconds=30))
    row = mtls.examine(pki / "admin", has_other_hosts=False)
    assert "ops has the role admin" in row.why
    assert "Renew it" in row.hint


def test_renewing_certificates_preserves_trusted_cas_host_names_and_file_permissions(tmp_path, pki):
    root = tmp_path / "certs"
    assert cli.main(["certs", str(root), "--hosts", "Redis, 10.0.0.1,*.example.com,[fd00::1]"]) == 0
    assert {path.stat().st_mode & 0o777 for path in root.glob("*/tls.key")} == {0o600}
    with (root / "router/ca.crt").open("ab") as trusted:
        trusted.write(pki.authority.pem)
    (root / "router/tls.key").chmod(0o640)
    before = Credentials(root / "router", PeerRole.ROUTER).get()
    assert cli.main(["certs", str(root), "--days=7"]) == 0
    after = Credentials(root / "router", PeerRole.ROUTER).get()
    assert (after.ca, round((before.expires_at - after.expires_at) / 86400)) == (before.ca, 83)
    assert after.key != before.key
    assert (root / "router/tls.key").stat().st_mode & 0o777 == 0o640
    assert read_hosts(root / "server")[3:] == ["redis", "10.0.0.1", "*.example.com", "fd00::1"]


def test_certs_command_does_not_overwrite_certificates_issued_by_another_ca(pki, capsys):
    key = (pki / "router/tls.key").read_bytes()
    assert cli.main(["certs", str(pki.root)]) == 2
    assert "has certificates but no CA" in capsys.readouterr().err
    assert (pki / "router/tls.key").read_bytes() == key


@pytest.mark.parametrize("flag", ["--days=0", "--days=99999", "--hosts=admin.kvferry.internal", "--hosts=a..b"])
def test_certs_rejects_invalid_options(tmp_path, flag):
    assert cli.main(["certs", str(tmp_path), flag]) == 2
    assert not list(tmp_path.iterdir())


@pytest.mark.skipif(not shutil.which("openssl"), reason="needs openssl")
def test_openssl_client_certificate_is_accepted_for_clients_but_not_for_servers(tmp_path):
    def issue(name, key, *flags):
        command = f"openssl req -x509 -nodes -newkey {key} -subj /CN={name} -keyout {name}.key -out {name}.crt".split()
        subprocess.run([*command, "-config", os.devnull, *flags], cwd=tmp_path, check=True, capture_output=True)

    is_ca = ("-addext", "basicConstraints=critical,CA:true")
    issue("ca", "ed25519", *is_ca)
    issue("issuer", "ed25519", *is_ca, "-CA", "ca.crt", "-CAkey", "ca.key")
    names = ("-addext", "subjectAltName=DNS:admin.kvferry.internal,DNS:router.kvferry.internal")
    issue("tls", "rsa:2048", *names, "-addext", "extendedKeyUsage=clientAuth", "-CA", "issuer.crt", "-CAkey", "issuer.key")
    with (tmp_path / "tls.crt").open("ab") as chain:
        chain.write((tmp_path / "issuer.crt").read_bytes())
    assert Credentials(tmp_path).get().principal.roles == {PeerRole.ADMIN, PeerRole.ROUTER}
    with pytest.raises(ConfigError, match="purpose"):
        Credentials(tmp_path, PeerRole.ROUTER)
