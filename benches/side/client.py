"""Clients for workloads that redis-benchmark cannot generate: multi-command requests, subscriptions and blocking pops."""

import selectors
import socket
import threading
import time

READ_BYTES = 1 << 20
TIMEOUT_SECONDS = 120.0


def request(*args):
    """Encodes a command as a RESP array."""
    args = [arg if isinstance(arg, bytes) else str(arg).encode() for arg in args]
    return b"*%d\r\n" % len(args) + b"".join(b"$%d\r\n%s\r\n" % (len(arg), arg) for arg in args)


def connect(port):
    """Opens a connection to a local server."""
    connection = socket.create_connection(("127.0.0.1", port), TIMEOUT_SECONDS)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def send_and_expect(connection, payload, expected):
    """Sends `payload`, and raises an error unless the reply is exactly `expected`."""
    connection.sendall(payload)
    received = b""
    while len(received) < len(expected):
        received += connection.recv(len(expected) - len(received))
    if received != expected:
        raise RuntimeError(f"unexpected reply to {payload[:80]!r}: {received[:200]!r}")


def repeat(port, clients, count, make_request, expected):
    """Sends `count` requests over `clients` concurrent connections, and returns the requests per second.

    `make_request` builds each request. Raises an error unless every reply is exactly `expected`.
    """
    selector, remaining = selectors.DefaultSelector(), count
    connections = [connect(port) for _ in range(clients)]
    received = dict.fromkeys(connections, b"")
    started = time.monotonic()
    for connection in connections:
        selector.register(connection, selectors.EVENT_READ)
        connection.sendall(make_request())
    while remaining > 0:
        for key, _ in selector.select(TIMEOUT_SECONDS):
            connection = key.fileobj
            received[connection] += connection.recv(READ_BYTES)
            if len(received[connection]) < len(expected):
                continue
            if received[connection] != expected:
                raise RuntimeError(f"unexpected reply: {received[connection][:200]!r}")
            received[connection] = b""
            remaining -= 1
            connection.sendall(make_request())
    elapsed = time.monotonic() - started
    for connection in connections:
        connection.close()
    return count / elapsed


class Subscribers:
    """Subscribes `count` connections to one channel, and counts the bytes that they receive."""

    def __init__(self, port, count, channel):
        self.connections, self.received, self.is_stopped = [connect(port) for _ in range(count)], 0, False
        args = (b"subscribe", channel)
        confirmation = b"*3\r\n" + b"".join(b"$%d\r\n%s\r\n" % (len(arg), arg) for arg in args) + b":1\r\n"
        for connection in self.connections:
            send_and_expect(connection, request(*args), confirmation)
        self.thread = threading.Thread(target=self.listen)

    def __enter__(self):
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.is_stopped = True
        self.thread.join()
        for connection in self.connections:
            connection.close()

    def listen(self):
        """Reads from all connections until `is_stopped` is set."""
        selector = selectors.DefaultSelector()
        for connection in self.connections:
            selector.register(connection, selectors.EVENT_READ)
        while not self.is_stopped:
            for key, _ in selector.select(0.1):
                self.received += len(key.fileobj.recv(READ_BYTES))

    def wait_for(self, byte_count):
        """Waits until the connections have received `byte_count` bytes in total."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while self.received < byte_count:
            if time.monotonic() > deadline:
                raise RuntimeError(f"timed out after receiving {self.received} of {byte_count} bytes")
            time.sleep(0.001)


def blocking_pop_latencies(port, count):
    """Pushes `count` elements, one at a time, to a list on which another client is blocked in BRPOP.

    Returns the latency of each delivery, in seconds.
    """
    producer, consumer, latencies = connect(port), connect(port), []
    payload, expected = request("brpop", "handover", 0), b"*2\r\n$8\r\nhandover\r\n$1\r\nx\r\n"
    for _ in range(count):
        consumer.sendall(payload)
        # Give the consumer time to block.
        time.sleep(0.002)
        started = time.monotonic()
        producer.sendall(request("lpush", "handover", "x"))
        send_and_expect(consumer, b"", expected)
        latencies.append(time.monotonic() - started)
        send_and_expect(producer, b"", b":1\r\n")
    producer.close()
    consumer.close()
    return latencies
