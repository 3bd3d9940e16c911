"""Creates certificate authorities and certificates for tests, with the `openssl` command."""

import os
import ssl
import subprocess


class CertificateAuthority:
    """A certificate authority (CA) and one certificate that it has signed.

    `ca` is the path of the CA's own certificate. `cert` and `key` are the paths of the signed certificate and
    its private key.
    """

    def __init__(self, directory, name):
        extensions = ("ca", "ca-key", "crt", "key")
        self.ca, ca_key, self.cert, self.key = (os.path.join(directory, f"{name}.{extension}") for extension in extensions)
        _issue(f"{name} CA", self.ca, ca_key)
        _issue(name, self.cert, self.key, "-CA", self.ca, "-CAkey", ca_key, "-addext", "basicConstraints=CA:FALSE")

    def flags(self):
        """Returns the `gyre server` flags that make a node present the signed certificate."""
        return ["--tls-cert-file", self.cert, "--tls-key-file", self.key]

    def context(self):
        """Returns an SSL context for a client that presents the signed certificate and does not verify the
        server.
        """
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.load_cert_chain(self.cert, self.key)
        return context


def _issue(name, cert, key, *options):
    """Writes a new private key to `key` and a certificate for `name` to `cert`. Both `key` and `cert` are
    paths. The certificate is self-signed unless the openssl `options` specify a CA.
    """
    command = ["openssl", "req", "-x509", "-nodes", "-newkey", "ed25519", "-subj", f"/CN={name}"]
    subprocess.run([*command, "-out", cert, "-keyout", key, *options], check=True, capture_output=True)
