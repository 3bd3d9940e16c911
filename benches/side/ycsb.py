"""The workloads of YCSB (Cooper et al., 2010), in the commands of its Redis binding.

A record is a hash of ten fields of 100 bytes. An insert is HMSET and ZADD to an index, a read HGETALL, an update HMSET
of one field. Deviations: redis-benchmark is the client, so keys are uniform and not Zipfian, and each command uses
separate connections.
"""

from . import client

RECORDS = 20_000
VALUE = "x" * 100
FIELDS = [arg for number in range(10) for arg in (f"field{number}", VALUE)]
KEY = "user:__rand_int__"
READ, UPDATE = ["hgetall", KEY], ["hmset", KEY, "field0", VALUE]

WORKLOADS = {
    "ycsb_load": [(0.5, ["hmset", KEY, *FIELDS]), (0.5, ["zadd", "_indices", "__rand_int__", KEY])],
    "ycsb_a": [(0.5, READ), (0.5, UPDATE)],
    "ycsb_b": [(0.95, READ), (0.05, UPDATE)],
    "ycsb_c": [(1.0, READ)],
}
"""For each workload, a list of (share, command). The share applies to both requests and connections."""


def load(port):
    """Writes every record, so that each read hits."""
    with client.connect(port) as connection:
        for first in range(0, RECORDS, 100):
            requests = (client.request("hmset", f"user:{number:012}", *FIELDS) for number in range(first, first + 100))
            client.send_and_expect(connection, b"".join(requests), b"+OK\r\n" * 100)
