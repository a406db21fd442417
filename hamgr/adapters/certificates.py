"""Certificate authorities (CAs) and the certificates that they issue (RFC 5280).

Keys use the curve P-256. All values are PEM text, and private keys are unencrypted PKCS #8, which
both OpenSSL and ZooKeeper read.
"""

from collections.abc import Collection, Iterable
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address, ip_network
from typing import NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from hamgr.model.errors import HamgrError

AUTHORITY_LIFETIME = timedelta(days=7300)
NODE_LIFETIME = timedelta(days=1825)
BACKDATING = timedelta(days=2)
"""A new machine's clock may be wrong, for example by its time zone."""
_COMMON_NAME_MAX = 64
_PUBLIC_FORM = (serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
_PURPOSES = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)


class CertificateError(HamgrError):
    """A CA cannot be used. The message gives the cause and the remedy."""


class KeyPair(NamedTuple):
    """A private key and its certificate."""

    key: str
    certificate: str

    @property
    def combined(self) -> str:
        """Both in one text, which is the form of a ZooKeeper key store."""
        return self.key + self.certificate


class Validity(NamedTuple):
    """The first and the last time at which a certificate is valid."""

    start: datetime
    end: datetime


def validity(text: str) -> Validity:
    """Return the validity of the first certificate in a text. Raises CertificateError."""
    try:
        parsed = x509.load_pem_x509_certificate(text.encode())
    except ValueError:
        raise CertificateError("a certificate is damaged", "run `hamgr doctor`") from None
    return Validity(parsed.not_valid_before_utc, parsed.not_valid_after_utc)


def new_key() -> str:
    """Return a new private key."""
    return _encoded(ec.generate_private_key(ec.SECP256R1()))


def derive_key(secret: bytes) -> str:
    """Return the private key that belongs to 32 random bytes."""
    # A number of 255 bits is below the order of the curve.
    return _encoded(ec.derive_private_key(int.from_bytes(secret) // 2 + 1, ec.SECP256R1()))


def _encoded(key: ec.EllipticCurvePrivateKey) -> str:
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    ).decode()


def authority(
    key: str,
    lifetime: timedelta = AUTHORITY_LIFETIME,
    valid_from: datetime | None = None,
    *,
    only_for: Collection[str] = (),
) -> KeyPair:
    """Return a CA with a new self-signed certificate for `key`. Raises CertificateError.

    The subject depends only on the key. All certificates for one key are therefore interchangeable
    as trust anchors (RFC 5280, section 6.1.1), and each node can renew its copy independently.
    With `only_for`, the CA is valid only for TLS at these IP addresses, host names and subdomains.
    """
    private = _private(key)
    identifier = x509.SubjectKeyIdentifier.from_public_key(private.public_key())
    subject = _name(f"hamgr CA {identifier.digest[:8].hex()}")
    builder = (
        _builder(subject, subject, private, lifetime, valid_from)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_usage(signs_certificates=True), critical=True)
    )
    if only_for:
        builder = builder.add_extension(_constraints(only_for), critical=True)
        builder = builder.add_extension(x509.ExtendedKeyUsage(_PURPOSES), critical=False)
    return KeyPair(key, _signed(builder, private))


def prolonged(issuer: KeyPair) -> str:
    """Return a CA's certificate again, with a later end. Raises CertificateError."""
    old = _issuer_certificate(issuer)
    private = _private(issuer.key)
    builder = _builder(
        old.subject, old.subject, private, AUTHORITY_LIFETIME, old.not_valid_before_utc
    )
    for extension in old.extensions:
        if not isinstance(extension.value, x509.SubjectKeyIdentifier):
            builder = builder.add_extension(extension.value, extension.critical)
    return _signed(builder, private)


def _constraints(addresses: Iterable[str]) -> x509.NameConstraints:
    """A type of name that no constraint mentions would be unrestricted (section 4.2.1.10)."""
    permitted = [*map(_subtree, addresses)]
    if not any(isinstance(each, x509.DNSName) for each in permitted):
        permitted.append(x509.DNSName("invalid"))
    if any(isinstance(each, x509.IPAddress) for each in permitted):
        return x509.NameConstraints(permitted, None)
    return x509.NameConstraints(permitted, [_subtree("0.0.0.0/0"), _subtree("::/0")])


def _subtree(address: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_network(address))
    except ValueError:
        return x509.DNSName(address)


def is_constrained_to(certificate: str, address: str) -> bool:
    """Return whether `address` was among the `only_for` of a CA's certificate."""
    try:
        extensions = x509.load_pem_x509_certificate(certificate.encode()).extensions
        constraints = extensions.get_extension_for_class(x509.NameConstraints).value
    except (ValueError, x509.ExtensionNotFound):
        return False
    return _subtree(address) in (constraints.permitted_subtrees or ())


def issue(
    issuer: KeyPair,
    name: str,
    addresses: Iterable[str] = (),
    lifetime: timedelta = NODE_LIFETIME,
    valid_from: datetime | None = None,
) -> KeyPair:
    """Return a new key with a certificate for a TLS client and server at `addresses`.

    These are IP addresses or host names. Raises CertificateError if the issuer is unusable.
    """
    key = new_key()
    signer = _private(issuer.key)
    builder = (
        _builder(
            _name(name), _issuer_certificate(issuer).subject, _private(key), lifetime, valid_from
        )
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(_PURPOSES), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), critical=False
        )
    )
    if names := [_alternative_name(address) for address in addresses]:
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    return KeyPair(key, _signed(builder, signer))


def _alternative_name(address: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(address))
    except ValueError:
        return x509.DNSName(address)


def is_issued_for(certificate: str, issuer: KeyPair, addresses: Iterable[str]) -> bool:
    """Return whether `issuer` has signed a certificate that names all of the IP `addresses`."""
    try:
        parsed = x509.load_pem_x509_certificate(certificate.encode())
        parsed.verify_directly_issued_by(_issuer_certificate(issuer))
        names = parsed.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (ValueError, TypeError, InvalidSignature, x509.ExtensionNotFound):
        return False
    return set(map(ip_address, addresses)) <= set(names.get_values_for_type(x509.IPAddress))


def public_keys(text: str) -> set[bytes]:
    """Return the public keys (DER) of the certificates in a text. A damaged text has none."""
    try:
        parsed = x509.load_pem_x509_certificates(text.encode())
    except ValueError:
        return set()
    return {each.public_key().public_bytes(*_PUBLIC_FORM) for each in parsed}


def has_key(text: str, key: str) -> bool:
    """Return whether a text has a certificate for a private key. Raises CertificateError."""
    return _private(key).public_key().public_bytes(*_PUBLIC_FORM) in public_keys(text)


def _private(key: str) -> ec.EllipticCurvePrivateKey:
    try:
        private = serialization.load_pem_private_key(key.encode(), password=None)
    except (ValueError, TypeError, UnsupportedAlgorithm):
        private = None
    if not isinstance(private, ec.EllipticCurvePrivateKey):
        raise CertificateError(
            "the key of the cluster's CA is damaged", "copy it from another node"
        )
    return private


def _issuer_certificate(issuer: KeyPair) -> x509.Certificate:
    try:
        certificates = x509.load_pem_x509_certificates(issuer.certificate.encode())
    except ValueError:
        certificates = []
    public = _private(issuer.key).public_key()
    for certificate in certificates:
        if certificate.public_key() == public:
            return certificate
    raise CertificateError(
        "the certificate of the cluster's CA is damaged or does not match its key",
        "copy both from another node",
    )


def _name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name[:_COMMON_NAME_MAX])])


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePrivateKey,
    lifetime: timedelta,
    valid_from: datetime | None,
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(valid_from or now - BACKDATING)
        .not_valid_after(now + lifetime)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        encipher_only=False,
        decipher_only=False,
    )


def _signed(builder: x509.CertificateBuilder, key: ec.EllipticCurvePrivateKey) -> str:
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()
