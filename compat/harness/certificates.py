"""Test CAs and their certificates, made by openssl."""

import os
import ssl
import subprocess


class Authority:
    """A CA in the file `ca`, and one certificate of it in `cert` and `key`."""

    def __init__(self, directory, name):
        ends = ("ca", "ca-key", "crt", "key")
        self.ca, ca_key, self.cert, self.key = (os.path.join(directory, f"{name}.{end}") for end in ends)
        _issue(f"{name} CA", self.ca, ca_key)
        _issue(name, self.cert, self.key, "-CA", self.ca, "-CAkey", ca_key, "-addext", "basicConstraints=CA:FALSE")

    def flags(self):
        """For a node that shows the certificate."""
        return ["--tls-cert-file", self.cert, "--tls-key-file", self.key]

    def context(self):
        """For a client that shows it, to whomever."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.load_cert_chain(self.cert, self.key)
        return context


def _issue(name, cert, key, *more):
    command = ["openssl", "req", "-x509", "-nodes", "-newkey", "ed25519", "-subj", f"/CN={name}"]
    subprocess.run([*command, "-out", cert, "-keyout", key, *more], check=True, capture_output=True)
