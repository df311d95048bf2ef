"""Creates and reads a cluster's certificates, including its private certificate authority.

A cluster's certificates lie in one folder:

==============  ====================================================================
``ca.crt``      the authority's certificate, which every node and client needs. While the
                authority is replaced it has two: the first one signs, and both are trusted
``ca.key``      the authority's key: it signs new certificates, and belongs on no node
``node.crt``    the certificate of a node or a service, with its key in ``node.key``
``admin.crt``   an administrator's certificate with its key in ``admin.key``
==============  ====================================================================

The common name of a certificate says what its owner is: `NODE_NAME` a member of the cluster,
`ADMIN_NAME` an administrator, and `SERVICE_NAME` a gateway or a model replica. Only the first two
give rights. Certificates of a company's own authority work the same way.

Only this file needs the `cryptography` package: connections use the standard library's `ssl`, and a
node loads this file only to read its own certificate.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvstore.common.setting_values import parse_host
from kvstore.errors import SetupError
from kvstore.security.expiry import NEW_AUTHORITY, Expiry, utc_text
from kvstore.security.identity import ADMIN_NAME, NODE_NAME, SERVICE_NAME
from kvstore.security.trust import Trust
from kvstore.system.files import make_directory, replacing
from kvstore.system.paths import exists

AUTHORITY_DAYS: Final = 3_650
CERTIFICATE_DAYS: Final = 824
"""Validity of a new certificate. Browsers accept at most 825 days, including `_CLOCK_SKEW`."""

_CLOCK_SKEW: Final = timedelta(hours=1)
"""New certificates are backdated by this much, for machines whose clock is behind."""


class Shown(NamedTuple):
    """A certificate as `kvstore certs show` lists it."""

    file: Path
    name: str
    hosts: tuple[str, ...]
    expires: datetime


def create_authority(folder: Path) -> None:
    """Create the certificate authority and the first administrator's certificate.

    Raises:
        SetupError: the folder has an authority already, or cannot be written.
    """
    if exists(folder / "ca.crt"):
        raise SetupError(
            f"{folder} already has a certificate authority (ca.crt): `kvstore certs node` issues "
            "certificates with it, and `kvstore certs add-authority` starts replacing it"
        )
    certificate, key = _new_authority("kvstore authority")
    with _writing(folder):
        _write_pair(folder, "ca", [certificate], key)
    create_certificate(folder, folder, "admin", ADMIN_NAME, ())


def add_authority(folder: Path) -> None:
    """Create a new certificate authority (CA) in `folder`, as the first step in replacing a CA.

    The new CA signs all further certificates, and the old CA stays trusted. This works even if the
    old CA's private key is lost. If that key exists, it is kept as ``ca.key.old``.

    Raises:
        SetupError: `folder` is not a CA's folder, an earlier replacement of the CA is unfinished,
            or a file cannot be read or written.
    """
    trusted = _load_certificates(folder / "ca.crt")
    key_file = folder / "ca.key"
    if not (exists(key_file) or exists(folder / "admin.crt") or folders_of_nodes(folder)):
        raise SetupError(
            f"{folder} belongs to a node or a client: run this where `kvstore certs init` created "
            "the certificate authority (--certs)"
        )
    if len(trusted) > 1 and exists(key_file):
        raise SetupError(
            f"{folder / 'ca.crt'} has {len(trusted)} authorities already. Finish that change "
            "first: `kvstore certs renew`, and then `kvstore certs drop-old-authority`"
        )
    certificate, key = _new_authority(f"kvstore authority {datetime.now(UTC):%Y-%m-%d}")
    with _writing(folder):
        with suppress(FileNotFoundError):
            key_file.replace(folder / "ca.key.old")
        _write_pair(folder, "ca", [certificate, *trusted], key)
    _copy_authorities_to_nodes(folder)


def drop_old_authorities(folder: Path) -> None:
    """Remove the old certificate authorities from ``ca.crt``, keeping only the current one.

    Raises:
        SetupError: a certificate in `folder` or in its node folders is still signed by an old
            authority, or a file cannot be read or written.
    """
    signer, _ = _load_authority(folder)
    for each in (folder, *folders_of_nodes(folder)):
        for file in sorted(each.glob("*.crt")):
            if file.stem != "ca" and not _is_signed_by(_load_certificates(file)[0], signer):
                raise SetupError(
                    f"{file} was signed by an old certificate authority, and would be refused: "
                    "run `kvstore certs renew` first, and copy the new files to the nodes"
                )
    with _writing(folder):
        _replace(folder / "ca.crt", signer.public_bytes(Encoding.PEM), 0o644)
    _copy_authorities_to_nodes(folder)


def folders_of_nodes(folder: Path) -> list[Path]:
    """Return the folders of the nodes and services in the authority's folder."""
    return sorted(file.parent for file in folder.glob("*/node.crt"))


def _copy_authorities_to_nodes(folder: Path) -> None:
    for each in folders_of_nodes(folder):
        with _writing(each):
            _replace(each / "ca.crt", (folder / "ca.crt").read_bytes(), 0o644)


def _new_authority(common_name: str) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])
    certificate = (
        _builder(name, name, key.public_key(), AUTHORITY_DAYS)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_usage(signs_certificates=True), critical=True)
        .sign(key, hashes.SHA256())
    )
    return certificate, key


def create_node_certificate(authority: Path, folder: Path, hosts: Iterable[str]) -> None:
    """Create a node's certificate and private key, and copy ``ca.crt`` into the same folder.

    Args:
        authority: The folder of the certificate authority, with ``ca.crt`` and ``ca.key``.
        folder: The folder to write to. The node is later started with this folder.
        hosts: The host names and addresses under which clients and other nodes reach the node.

    Raises:
        SetupError: there is no authority, a file cannot be read or written, or one of `hosts` is
            not a valid host name or address.
    """
    create_certificate(authority, folder, "node", NODE_NAME, _valid_hosts(hosts))


def create_service_certificate(authority: Path, folder: Path, hosts: Iterable[str]) -> None:
    """Create the certificate of a gateway or a model replica, like `create_node_certificate`.

    It identifies a server to its callers, and gives no rights in the store.
    """
    hosts = _valid_hosts(hosts)
    if any(host.lower().rstrip(".") == NODE_NAME for host in hosts):
        raise SetupError(f"only nodes may have the host name {NODE_NAME}: proxies verify it")
    create_certificate(authority, folder, "node", SERVICE_NAME, hosts)


def _valid_hosts(hosts: Iterable[str]) -> tuple[str, ...]:
    hosts = tuple(hosts)
    for host in hosts:
        try:
            parse_host(str(_general_name(host).value).removeprefix("*."))
        except ValueError as error:
            raise SetupError(f"{host!r} cannot be in a certificate: {error}") from None
    return hosts


def create_certificate(
    authority: Path,
    folder: Path,
    stem: str,
    common_name: str,
    hosts: tuple[str, ...],
    *,
    days: int = CERTIFICATE_DAYS,
) -> None:
    """Create a private key and a signed certificate, as ``<stem>.key`` and ``<stem>.crt``.

    Existing files with these names are replaced.

    Args:
        authority: The folder of the certificate authority that signs.
        folder: The folder to write to. It also gets a copy of ``ca.crt``.
        stem: The name of the two files, without the extension.
        common_name: The certificate's common name, which determines its owner's rights.
        hosts: The host names and addresses of a server; empty for a client certificate.
        days: For how many days the certificate is valid.

    Raises:
        SetupError: there is no authority, or a file cannot be read or written.
    """
    signer, signer_key = _load_authority(authority)
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])
    purposes = [] if common_name == SERVICE_NAME else [ExtendedKeyUsageOID.CLIENT_AUTH]
    builder = _builder(name, signer.subject, key.public_key(), days)
    if hosts:
        # nginx verifies all nodes against one name. A CA with name constraints may forbid ours.
        is_constrained = any(isinstance(e.value, x509.NameConstraints) for e in signer.extensions)
        if common_name == NODE_NAME and NODE_NAME not in hosts and not is_constrained:
            hosts = (*hosts, NODE_NAME)
        purposes.append(ExtendedKeyUsageOID.SERVER_AUTH)
        builder = builder.add_extension(
            x509.SubjectAlternativeName([_general_name(host) for host in hosts]), critical=False
        )
    identifier = x509.AuthorityKeyIdentifier.from_issuer_public_key(signer_key.public_key())
    certificate = (
        builder.add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_usage(signs_certificates=False), critical=True)
        .add_extension(identifier, critical=False)
        .sign(signer_key, hashes.SHA256())
    )
    with _writing(folder):
        _write_pair(folder, stem, [certificate, signer], key)
        if folder.resolve() != authority.resolve():
            _replace(folder / "ca.crt", (authority / "ca.crt").read_bytes(), 0o644)


def renew_certificates(authority: Path, folder: Path) -> list[Shown]:
    """Reissue the certificates in `folder`, except the certificate authority's, and return them.

    Each gets a new private key, and keeps its name and hosts. `authority` is the folder of the
    certificate authority that signs them.

    Raises:
        SetupError: there is nothing to renew, no authority, or a file cannot be read or written.
    """
    renewed = [shown for shown in show_certificates(folder) if shown.file.stem != "ca"]
    if not renewed:
        raise SetupError(f"{folder} has no certificate to renew")
    for shown in renewed:
        create_certificate(authority, folder, shown.file.stem, shown.name, shown.hosts)
    return [shown for shown in show_certificates(folder) if shown.file.stem != "ca"]


def show_certificates(folder: Path) -> list[Shown]:
    """Read every certificate of a folder, the authority's first.

    Raises:
        SetupError: the folder or a file cannot be read.
    """
    files = sorted(folder.glob("*.crt"), key=lambda file: (file.stem != "ca", file.stem))
    if not files:
        raise SetupError(f"{folder} has no certificates (*.crt)")
    shown = []
    for file in files:
        certificates = _load_certificates(file)
        if file.stem != "ca":
            certificates = certificates[:1]  # the rest is the chain of its authorities
        shown += [_shown(file, certificate) for certificate in certificates]
    return shown


def read_certificate(file: Path) -> Shown:
    """Read one certificate.

    Raises:
        SetupError: the file cannot be read, or is no certificate.
    """
    return _shown(file, _load_certificates(file)[0])


def read_expiry(file: Path) -> Expiry:
    """Read when a certificate expires, and the earliest expiry among its signing authorities.

    The authorities are in ``ca.crt`` in the same folder, or follow the certificate in its file.
    Authorities in ``ca.crt`` that are not in its chain do not count.

    Raises:
        SetupError: the file cannot be read, or is no certificate.
    """
    own, *authorities = _chain(file, _trusted_beside(file))
    authority_end = min((each.not_valid_after_utc for each in authorities), default=None)
    return Expiry(own.not_valid_after_utc, authority_end)


def read_trust(file: Path) -> Trust:
    """Return the fingerprints of a node's trusted authorities, and of its certificate's signers.

    `file` is the node's certificate. The trusted authorities are those in the ``ca.crt`` beside it.

    Raises:
        SetupError: the file cannot be read, or is not a certificate.
    """
    trusted = _trusted_beside(file)
    chain = _chain(file, trusted)
    signers = chain[1:] or [each for each in chain if each in trusted]  # it may be self-signed
    return Trust(trusted=[*map(_fingerprint, trusted)], signers=[*map(_fingerprint, signers)])


def _fingerprint(authority: x509.Certificate) -> str:
    """Return an authority's fingerprint, based on its key so that it survives a renewal."""
    with suppress(ValueError, UnsupportedAlgorithm):
        return x509.SubjectKeyIdentifier.from_public_key(authority.public_key()).digest.hex()
    return authority.fingerprint(hashes.SHA256()).hex()


def why_refused(file: Path) -> str:
    """Return a likely reason why a node refused the certificate in `file`, such as its expiry.

    The result is empty if neither the certificate nor the ``ca.crt`` beside it shows a reason.

    Raises:
        SetupError: the file cannot be read, or is not a certificate.
    """
    trusted = _trusted_beside(file)
    now = datetime.now(UTC)
    chain = _chain(file, trusted)
    if chain[0].not_valid_after_utc < now:
        return f"has expired, at {utc_text(chain[0].not_valid_after_utc.timestamp())}"
    if chain[0].not_valid_before_utc > now:
        return "is not valid yet according to this machine's clock"
    if trusted and not any(each in trusted for each in chain):
        return "is not signed by any CA in the ca.crt next to it"
    if trusted and trusted[0] not in chain:  # `add_authority` puts the new one first
        return "is signed by an older CA, which the cluster may no longer trust"
    return ""


def _trusted_beside(file: Path) -> list[x509.Certificate]:
    try:
        return _load_certificates(file.with_name("ca.crt"))
    except SetupError:  # OpenSSL takes some forms that `cryptography` does not
        return []


def _chain(file: Path, trusted: list[x509.Certificate]) -> list[x509.Certificate]:
    """Return a file's certificate, followed by the known authorities of its signing chain."""
    own, *sent = _load_certificates(file)
    chain = [own]
    while not _is_signed_by(chain[-1], chain[-1]):
        signers = [each for each in (*trusted, *sent) if _is_signed_by(chain[-1], each)]
        signers = [each for each in signers if each in trusted] or signers  # as OpenSSL chooses
        signer = max(signers, key=lambda each: each.not_valid_after_utc, default=None)
        if signer is None or signer in chain:
            break
        chain.append(signer)
    return chain


def _is_signed_by(certificate: x509.Certificate, signer: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(signer)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return True


def _shown(file: Path, certificate: x509.Certificate) -> Shown:
    names = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    hosts: tuple[str, ...] = ()
    with suppress(x509.ExtensionNotFound):
        listed = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        hosts = (
            *listed.get_values_for_type(x509.DNSName),
            *map(str, listed.get_values_for_type(x509.IPAddress)),
        )
    if len(hosts) > 1:  # leave out the name that `create_certificate` adds
        hosts = tuple(host for host in hosts if host != NODE_NAME)
    name = str(names[0].value) if names else ""
    return Shown(file, name, hosts, certificate.not_valid_after_utc)


def _load_authority(folder: Path) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    certificate = _load_certificates(folder / "ca.crt")[0]
    if certificate.not_valid_after_utc < datetime.now(UTC):
        raise SetupError(
            f"the certificate authority in {folder} expired on "
            f"{certificate.not_valid_after_utc:%Y-%m-%d}, so every certificate that it signs is "
            f"refused: {NEW_AUTHORITY}"
        )
    file = folder / "ca.key"
    try:
        key = load_pem_private_key(file.read_bytes(), password=None)
    except OSError as error:
        raise SetupError(
            f"cannot read {file}: {error.strerror}. The CA's key is needed to sign certificates: "
            f"run this where `kvstore certs init` created it. If the key is lost, {NEW_AUTHORITY}"
        ) from error
    except (ValueError, TypeError) as error:
        raise SetupError(f"{file} is not an unencrypted private key") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise SetupError(f"{file} was not created by `kvstore certs init`: sign with your own tool")
    if not _is_signed_by(certificate, certificate):
        raise SetupError(f"{folder / 'ca.crt'} is not a root CA certificate")
    if certificate.public_key() != key.public_key():
        raise SetupError(f"{file} and the ca.crt next to it belong to different CAs")
    return certificate, key


def _load_certificates(file: Path) -> list[x509.Certificate]:
    """Read all certificates of a PEM file, or only the first if a later one is malformed."""
    try:
        pem = file.read_bytes()
        with suppress(ValueError, x509.InvalidVersion):
            return x509.load_pem_x509_certificates(pem)
        return [x509.load_pem_x509_certificate(pem)]
    except OSError as error:
        raise SetupError(f"cannot read {file}: {error.strerror}") from error
    except (ValueError, x509.InvalidVersion) as error:
        raise SetupError(f"{file} is not a PEM certificate") from error


def _builder(
    subject: x509.Name, issuer: x509.Name, public_key: ec.EllipticCurvePublicKey, days: int
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public_key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCK_SKEW)
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public_key), critical=False)
    )


def _usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(host.strip("[]")))
    except ValueError:
        return x509.DNSName(host.encode("idna").decode())


@contextmanager
def _writing(folder: Path) -> Iterator[None]:
    """Create a folder if it is missing, and turn an `OSError` in the block into `SetupError`."""
    try:
        make_directory(folder)
        yield
    except OSError as error:
        raise SetupError(f"cannot write {folder}: {error.strerror}") from error


def _write_pair(
    folder: Path, stem: str, chain: list[x509.Certificate], key: ec.EllipticCurvePrivateKey
) -> None:
    """Write a private key to ``<stem>.key``, and then its certificate chain to ``<stem>.crt``."""
    pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    # A node that loads the files between the two writes finds a pair that does not match. It keeps
    # its older pair, and loads the files again once the certificate has changed too.
    _replace(folder / f"{stem}.key", pem, 0o600)
    # Without the authority's certificate in the same file, OpenSSL would look for it and check it
    # again for each connection, which is a quarter of a node's work for a handshake.
    pems = [certificate.public_bytes(Encoding.PEM) for certificate in chain]
    _replace(folder / f"{stem}.crt", b"".join(pems), 0o644)


def _replace(file: Path, content: bytes, mode: int) -> None:
    """Replace a file atomically and durably; it has its final permissions from the start."""
    with replacing(file, mode, durably=True, temporary=file.with_name(f".{file.name}.new")) as new:
        new.write(content)
