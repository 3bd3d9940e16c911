"""Runs an interactive program on a pseudo-terminal, sends it keystrokes and reads its output.

The terminal has 50 rows and 200 columns.
"""

import contextlib
import fcntl
import os
import pty
import re
import select
import struct
import subprocess
import termios
import time

TIMEOUT_SECONDS = 10
ESCAPE_SEQUENCE = re.compile(rb"\x1b\[[0-9;?]*[A-Za-z]")


class Terminal:
    """A context manager that runs the program `command`. Colors and cursor movements are stripped from
    the program's output.
    """

    def __init__(self, command):
        self.command = command
        self.output = b""

    def __enter__(self):
        self.master, slave = pty.openpty()
        fcntl.ioctl(slave, termios.TIOCSWINSZ, struct.pack("HHHH", 50, 200, 0, 0))
        try:
            self.child = subprocess.Popen(
                self.command, stdin=slave, stdout=slave, stderr=slave, start_new_session=True
            )
        finally:
            os.close(slave)
        return self

    def __exit__(self, *_):
        if self.child.poll() is None:
            self.child.kill()
        self.child.wait(TIMEOUT_SECONDS)
        os.close(self.master)

    def type(self, text):
        """Sends `text` one character at a time, as if a user were typing it."""
        for character in text:
            os.write(self.master, character.encode())

    def read_until(self, text):
        """Reads until `text` appears, and returns the output up to and including it. Fails if `text` has not
        appeared within `TIMEOUT_SECONDS`.
        """
        deadline = time.monotonic() + TIMEOUT_SECONDS
        expected_bytes = text.encode()
        while expected_bytes not in self.output:
            self._read_more(deadline, text)
        match_end = self.output.index(expected_bytes) + len(expected_bytes)
        consumed_output, self.output = self.output[:match_end], self.output[match_end:]
        return consumed_output.decode(errors="replace")

    def enter(self, line, reply, prompt="> "):
        """Enters a line, and waits for `reply` and the next prompt. Returns the output after `reply`.

        `reply` must not occur in `line`, because the program echoes the line, and the echo would be mistaken
        for the reply. Call this method only after the prompt has appeared, because redis-cli discards any
        input that arrives before then.
        """
        self.type(line)
        self.type("\r")
        self.read_until(reply)
        return self.read_until(prompt)

    def read_lines(self, count):
        """Reads the next `count` lines."""
        return [self.read_until("\n") for _ in range(count)]

    def wait(self):
        """Waits for the program to exit, and returns its exit status."""
        return self.child.wait(TIMEOUT_SECONDS)

    def _read_more(self, deadline, expected_text):
        remaining_s = deadline - time.monotonic()
        if remaining_s <= 0 or not select.select([self.master], [], [], remaining_s)[0]:
            raise AssertionError(f"the terminal did not show {expected_text!r}; its last output was {self.output[-300:]!r}")
        data = b""
        with contextlib.suppress(OSError):  # EIO: the program has exited
            data = os.read(self.master, 65536)
        if not data:
            raise AssertionError(f"the program exited before it showed {expected_text!r}: {self.output[-300:]!r}")
        self.output = ESCAPE_SEQUENCE.sub(b"", self.output + data)
