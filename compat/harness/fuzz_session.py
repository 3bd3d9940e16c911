"""A session of the command fuzzer: one connection that sends requests, and checks that each gets a reply."""

import contextlib
import io
import select
import threading
import time

from harness.resp import Resp, RespError, RawResp, encode

HANG_SECONDS = 60.0
"""A connection that receives nothing for this long is reported as hung."""
UNBLOCK_SECONDS = 0.03
"""If nothing arrives for this long, the session assumes that its command is blocked, and ends that command
with `CLIENT UNBLOCK`.
"""
RECEIVED_BYTES_MAX = 8 << 20
"""A session disconnects once it has received more than this many bytes. Such an early disconnect also tests
the server, which must handle a client that disconnects at any time.
"""

IRREGULAR_REPLY_COMMANDS = {"subscribe", "psubscribe", "ssubscribe", "unsubscribe", "punsubscribe", "sunsubscribe", "monitor", "client|reply", "quit"}
"""After one of these commands, the server no longer sends exactly one reply for each request."""
UNINTERRUPTIBLE_COMMANDS = {"wait", "waitaof"}
"""These commands may block for several seconds, and `CLIENT UNBLOCK` does not end them."""


class Finding(Exception):
    """A failure that the fuzzer has found in the server, such as a panic, a hang or excessive memory use."""


class _EndSession(Exception):
    """Ends a session without reporting a `Finding`. Raised if more than `RECEIVED_BYTES_MAX` bytes have
    arrived, or if a fuzzed command has made the server reject the fuzzer's new connections.
    """


class _Receiver(io.RawIOBase):
    """Reads from a socket, and calls `on_idle` periodically while no data arrives."""

    def __init__(self, socket, on_idle):
        self.socket, self.on_idle, self.received_bytes = socket, on_idle, 0

    def readable(self):
        return True

    def readinto(self, buffer):
        deadline = time.monotonic() + HANG_SECONDS
        while not select.select([self.socket], [], [], UNBLOCK_SECONDS)[0]:
            if time.monotonic() > deadline:
                raise TimeoutError
            self.on_idle()
        byte_count = self.socket.recv_into(buffer)
        self.received_bytes += byte_count
        if self.received_bytes > RECEIVED_BYTES_MAX:
            raise _EndSession
        return byte_count


class Session(threading.Thread):
    """Sends `requests` to `address`. Each request is a pair of a command name, such as `config|set`, and the
    list of arguments to send.

    `style` is `plain` (one request at a time), `pipelined`, or `disconnect-without-reading` (the client sends
    all requests and reads no replies). If `server_may_close` is true, it is not a failure if the server
    closes the connection early. When the thread has ended, `finding` describes the failure, if any, and
    `succeeded_commands` holds the names of the commands that got a reply other than an error.
    """

    def __init__(self, address, requests, style, server_may_close):
        super().__init__(daemon=True)
        self.address, self.requests, self.style, self.server_may_close = address, requests, style, server_may_close
        self.finding, self.succeeded_commands, self.reply_count, self.client_id = None, set(), 0, None
        self.ended_or_blocked = threading.Event()
        """Set when the fuzzer need not wait for this session any longer: the session has ended, or it is
        blocked and its unanswered requests include one of the `UNINTERRUPTIBLE_COMMANDS`.
        """

    def run(self):
        try:
            connection = RawResp(self.address, HANG_SECONDS)
            with connection.socket:
                connection.reader.close()
                connection.reader = io.BufferedReader(_Receiver(connection.socket, self._unblock))
                self._send_and_receive(connection)
        except TimeoutError:
            self.finding = f"hang: {self.address} sent nothing for {HANG_SECONDS:g} s after {self.reply_count} replies"
        except _EndSession:
            pass
        except OSError as error:
            failure = f"{self.address} failed after {self.reply_count} replies: {error}"
            self.finding = None if self.server_may_close else failure
        except (Finding, ValueError) as error:
            self.finding = f"{self.address} failed after {self.reply_count} replies: {error}"
        finally:
            self.ended_or_blocked.set()

    def _send_and_receive(self, connection):
        self.client_id = connection.pipeline([["CLIENT", "ID"]])[0][1:-2]
        # End the session with QUIT, because QUIT is allowed in every connection state, and the server closes
        # the connection only after it has run all earlier requests.
        requests = [*self.requests, ("quit", ["QUIT"])]
        unsent_requests = [encode(args) for _, args in requests]
        if self.style == "disconnect-without-reading":
            connection.socket.sendall(b"".join(unsent_requests[:-1]))
            return
        for name, _ in requests:
            batch_size = 1 if self.style == "plain" and name not in IRREGULAR_REPLY_COMMANDS else len(unsent_requests)
            if name not in IRREGULAR_REPLY_COMMANDS:
                # The fuzzed requests may include a QUIT of their own. If the server closes the connection
                # while later requests are unread, TCP resets the connection and discards the replies in
                # transit. So send such a QUIT only after the replies to all earlier requests have been read.
                unsent_names = [unsent_name for unsent_name, _ in requests[len(requests) - len(unsent_requests) : -1]]
                batch_size = min(batch_size, unsent_names.index("quit")) if "quit" in unsent_names else batch_size
            if unsent_requests:
                try:
                    connection.socket.sendall(b"".join(unsent_requests[:batch_size]))
                except (BrokenPipeError, ConnectionResetError):
                    # This error is expected if the batch includes a fuzzed QUIT: the server closes the
                    # connection while the later requests are still being sent.
                    if not any(name == "quit" for name, _ in requests[-len(unsent_requests) :][: batch_size - 1]):
                        raise
                    return
                del unsent_requests[:batch_size]
            if name in IRREGULAR_REPLY_COMMANDS:
                self._read_until_closed(connection, name)
                return
            self._record_reply(name, self._next_reply(connection))

    def _read_until_closed(self, connection, name):
        """Reads until the server closes the connection. `name` is the session's first command that is one of
        the `IRREGULAR_REPLY_COMMANDS`. That may be the QUIT that ends every session.
        """
        # If all fuzzed requests have been answered, the next reply must be the one to the final QUIT.
        if self.reply_count == len(self.requests):
            if (reply := self._next_reply(connection)) != b"+OK\r\n" and not self.server_may_close:
                raise Finding(f"an extra or malformed reply: {reply[:200]!r}")
        # If a fuzzed QUIT makes the server close the connection before it has read the later requests, TCP
        # resets the connection.
        with contextlib.suppress(ConnectionResetError):
            self._record_reply(name, connection.reader.read())

    @staticmethod
    def _next_reply(connection):
        """Returns the next reply, and skips any RESP3 push messages before it."""
        while (reply := connection.read_reply()).startswith(b">"):
            pass
        return reply

    def _record_reply(self, name, reply):
        self.reply_count += 1
        if reply and not reply.startswith((b"-", b"+QUEUED")):
            self.succeeded_commands.add(name)

    def _unblock(self):
        """Sends `CLIENT UNBLOCK` for this session's client, on a second connection."""
        if any(name in UNINTERRUPTIBLE_COMMANDS for name, _ in self.requests[self.reply_count :]):
            self.ended_or_blocked.set()
        try:
            with Resp(self.address) as node:
                node.call("CLIENT", "UNBLOCK", self.client_id or 0)
        except (OSError, RespError):
            # After a fuzzed command has set a password or lowered the client limit, the second connection may
            # be rejected. The session then cannot tell a blocked command from a hang, so it ends without a
            # `Finding`.
            if self.server_may_close:
                raise _EndSession from None

    def transcript(self):
        """Formats the requests, one per line. A `>` marks the first request that was not answered."""
        lines = [f"  {self.address}, {self.style}:"]
        for index, (_, args) in enumerate(self.requests):
            lines.append(f"  {'>' if index == self.reply_count else ' '} " + " ".join(map(_quote, args)))
        return "\n".join(lines)


def _quote(arg):
    """Quotes `arg` in redis-cli syntax, and truncates it if it is long."""
    data = arg if isinstance(arg, bytes) else str(arg).encode()
    limit = 400 if b"\x00" in data else 60
    text = "".join(chr(byte) if 32 <= byte < 127 and byte not in b'"\\' else f"\\x{byte:02x}" for byte in data[:limit])
    text += f"...({len(data)} bytes)" if len(data) > limit else ""
    return text if text and not set(text) & set(" \\'") else f'"{text}"'
