"""Clients for workloads that redis-benchmark cannot generate: multi-command requests, subscriptions and blocking pops."""

import selectors
import socket
import threading
import time

RECV_BYTES_MAX = 1 << 20
TIMEOUT_SECONDS = 120.0


def encode_command(*args):
    """Encodes a command as a RESP array."""
    args = [arg if isinstance(arg, bytes) else str(arg).encode() for arg in args]
    return b"*%d\r\n" % len(args) + b"".join(b"$%d\r\n%s\r\n" % (len(arg), arg) for arg in args)


def connect(port):
    """Opens a connection to a local server."""
    connection = socket.create_connection(("127.0.0.1", port), TIMEOUT_SECONDS)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def send_and_expect(connection, payload, expected):
    """Sends `payload`, and raises an error unless the reply is exactly `expected`.

    With an empty `payload`, the function only reads and checks the reply to an earlier request.
    """
    connection.sendall(payload)
    received = b""
    while len(received) < len(expected):
        received += connection.recv(len(expected) - len(received))
    if received != expected:
        raise RuntimeError(f"unexpected reply to {payload[:80]!r}: {received[:200]!r}")


def measure_throughput(port, connection_count, request_count, make_request, expected_reply):
    """Sends `request_count` requests over `connection_count` connections, and returns the requests per second.

    Each connection has one request in flight at a time. `make_request` builds each request. Raises an error
    unless every reply is exactly `expected_reply`.
    """
    selector, replies_left = selectors.DefaultSelector(), request_count
    connections = [connect(port) for _ in range(connection_count)]
    received = dict.fromkeys(connections, b"")
    started = time.monotonic()
    for connection in connections:
        selector.register(connection, selectors.EVENT_READ)
        connection.sendall(make_request())
    while replies_left > 0:
        for key, _ in selector.select(TIMEOUT_SECONDS):
            connection = key.fileobj
            received[connection] += connection.recv(RECV_BYTES_MAX)
            if len(received[connection]) < len(expected_reply):
                continue
            if received[connection] != expected_reply:
                raise RuntimeError(f"unexpected reply: {received[connection][:200]!r}")
            received[connection] = b""
            replies_left -= 1
            connection.sendall(make_request())
    elapsed = time.monotonic() - started
    for connection in connections:
        connection.close()
    return request_count / elapsed


class Subscribers:
    """Subscribes `subscriber_count` connections to one channel, and counts the bytes that they receive."""

    def __init__(self, port, subscriber_count, channel):
        self.connections, self.bytes_received, self.is_stopped = [connect(port) for _ in range(subscriber_count)], 0, False
        args = (b"subscribe", channel)
        confirmation = b"*3\r\n" + b"".join(b"$%d\r\n%s\r\n" % (len(arg), arg) for arg in args) + b":1\r\n"
        for connection in self.connections:
            send_and_expect(connection, encode_command(*args), confirmation)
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
                self.bytes_received += len(key.fileobj.recv(RECV_BYTES_MAX))

    def wait_for(self, byte_count):
        """Waits until the connections have received `byte_count` bytes in total."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while self.bytes_received < byte_count:
            if time.monotonic() > deadline:
                raise RuntimeError(f"timed out after receiving {self.bytes_received} of {byte_count} bytes")
            time.sleep(0.001)


def blocking_pop_latencies(port, count):
    """Pushes `count` elements, one at a time, to a list on which another client is blocked in BRPOP.

    Returns the latency of each delivery, in seconds.
    """
    producer, consumer, latencies = connect(port), connect(port), []
    brpop, brpop_reply = encode_command("brpop", "handover", 0), b"*2\r\n$8\r\nhandover\r\n$1\r\nx\r\n"
    for _ in range(count):
        consumer.sendall(brpop)
        # Give the consumer time to block.
        time.sleep(0.002)
        started = time.monotonic()
        producer.sendall(encode_command("lpush", "handover", "x"))
        send_and_expect(consumer, b"", brpop_reply)
        latencies.append(time.monotonic() - started)
        send_and_expect(producer, b"", b":1\r\n")
    producer.close()
    consumer.close()
    return latencies
