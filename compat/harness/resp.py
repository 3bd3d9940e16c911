"""Minimal RESP clients, with which the tests query a server without a client library.

These clients are not themselves under test. The client libraries that are tested are listed in matrix.py.
"""

import socket
import time


class RespError(Exception):
    """An error reply (`-CODE text`) from the server."""

    @property
    def code(self):
        """The error code, which is the first word of the reply: `ERR`, `UNAVAILABLE`, …"""
        return str(self).split(" ", 1)[0]


class Resp:
    """A RESP2 connection to one server. `call` sends a command and returns the decoded reply."""

    def __init__(self, address, timeout_s=5.0):
        host, port = split_address(address)
        self.socket = socket.create_connection((host, port), timeout=timeout_s)
        self.reader = self.socket.makefile("rb")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        """Closes the connection; a second call does nothing."""
        self.reader.close()
        self.socket.close()

    def call(self, *arguments):
        """Sends a command and returns its reply. Raises `RespError` for an error reply, and `OSError` for a
        lost connection.
        """
        self.socket.sendall(encode(arguments))
        reply = self.read_reply()
        if isinstance(reply, RespError):
            raise reply
        return reply

    def read_reply(self):
        """Reads and decodes the next reply or pub/sub message."""
        line = self.reader.readline()
        if not line.endswith(b"\r\n"):
            raise ConnectionError("the server closed the connection")
        type_byte, payload = line[:1], line[1:-2]
        if type_byte == b"+":
            return payload.decode()
        if type_byte == b"-":
            return RespError(payload.decode())
        if type_byte == b":":
            return int(payload)
        if type_byte == b"$":
            return self._read_bulk_string(int(payload))
        if type_byte == b"*":
            return None if int(payload) < 0 else [self.read_reply() for _ in range(int(payload))]
        raise ConnectionError(f"not a RESP2 reply: {line[:80]!r}")

    def _read_bulk_string(self, length):
        if length < 0:
            return None
        data = self.reader.read(length + 2)
        if len(data) != length + 2:
            raise ConnectionError("the server closed the connection in the middle of a reply")
        return data[:-2]


class RawResp:
    """A connection that returns RESP2 or RESP3 replies as raw bytes, without decoding them."""

    def __init__(self, address, timeout_s=30.0):
        self.socket = socket.create_connection(split_address(address), timeout=timeout_s)
        self.reader = self.socket.makefile("rb")

    def pipeline(self, commands):
        """Sends all commands in one write, and returns one reply for each."""
        self.socket.sendall(b"".join(encode(command) for command in commands))
        return [self.read_reply() for _ in commands]

    def read_reply(self):
        """Reads the next reply and returns its bytes."""
        line = self.reader.readline()
        # Some of Redis's errors quote an argument without replacing its line feeds.
        while not line.endswith(b"\r\n"):
            if not (rest := self.reader.readline()):
                raise ConnectionError("the server closed the connection")
            line += rest
        type_byte, count = line[:1], line[1:-2]
        if type_byte in b"$=!" and count != b"-1":
            return line + self.reader.read(int(count) + 2)
        if type_byte in b"*~>%|" and count != b"-1":
            element_count = int(count) * (2 if type_byte in b"%|" else 1)
            return line + b"".join(self.read_reply() for _ in range(element_count))
        return line


def split_address(address):
    """Splits `host:port` into `(host, port)`."""
    host, _, port = address.rpartition(":")
    return host, int(port)


def encode(arguments):
    """Encodes a command as a RESP array of bulk strings."""
    parts = [b"*%d\r\n" % len(arguments)]
    for argument in arguments:
        data = argument if isinstance(argument, bytes) else str(argument).encode()
        parts.append(b"$%d\r\n%b\r\n" % (len(data), data))
    return b"".join(parts)


def cluster_info(address, timeout_s=1.0):
    """Returns a server's `CLUSTER INFO` as a dict. The dict is empty if the request fails."""
    try:
        with Resp(address, timeout_s) as connection:
            text = connection.call("CLUSTER", "INFO").decode()
    except (OSError, RespError, ValueError, AttributeError):
        return {}
    return dict(line.split(":", 1) for line in text.splitlines() if ":" in line)


def wait_until(description, condition, timeout_s, interval_s=0.05):
    """Polls `condition()` until it is true. After `timeout_s` seconds, raises a `TimeoutError` that includes
    `description`.
    """
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out after {timeout_s:g} s waiting until {description}")
        time.sleep(interval_s)
