"""The workloads of YCSB (Cooper et al., 2010), in the commands of its Redis binding.

A record is a hash of ten fields of 100 bytes. An insert is HMSET and ZADD to an index, a read HGETALL, an update HMSET
of one field. Deviations: redis-benchmark is the client, so keys are uniform and not Zipfian, and each command has
connections of its own.
"""

from . import client

RECORDS = 20_000
VALUE = "x" * 100
FIELDS = [word for number in range(10) for word in (f"field{number}", VALUE)]
KEY = "user:__rand_int__"
READ, UPDATE = ["hgetall", KEY], ["hmset", KEY, "field0", VALUE]

WORKLOADS = {
    "ycsb_load": [(0.5, ["hmset", KEY, *FIELDS]), (0.5, ["zadd", "_indices", "__rand_int__", KEY])],
    "ycsb_a": [(0.5, READ), (0.5, UPDATE)],
    "ycsb_b": [(0.95, READ), (0.05, UPDATE)],
    "ycsb_c": [(1.0, READ)],
}
"""Each command with its share of requests and of connections."""


def load(port):
    """Writes every record, so that each read hits."""
    with client.connect(port) as connection:
        for first in range(0, RECORDS, 100):
            requests = (client.request("hmset", f"user:{number:012}", *FIELDS) for number in range(first, first + 100))
            client.ask(connection, b"".join(requests), b"+OK\r\n" * 100)
