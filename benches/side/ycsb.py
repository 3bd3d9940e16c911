"""The workloads of YCSB, the Yahoo! Cloud Serving Benchmark (Cooper et al., 2010).

The commands are those that YCSB's Redis binding sends. A YCSB record is a hash with ten fields of 100 bytes
each. An insert is an HMSET of the record plus a ZADD of its key to an index. A read is an HGETALL, and an
update is an HMSET of one field.

Because redis-benchmark is the client, there are two differences from YCSB: keys are chosen from a uniform
distribution instead of a Zipfian one, and each command of a workload is sent over its own connections.
"""

from . import client

RECORD_COUNT = 20_000
VALUE = "x" * 100
FIELDS_AND_VALUES = [arg for number in range(10) for arg in (f"field{number}", VALUE)]
KEY = "user:__rand_int__"
READ, UPDATE = ["hgetall", KEY], ["hmset", KEY, "field0", VALUE]

WORKLOADS = {
    "ycsb_load": [(0.5, ["hmset", KEY, *FIELDS_AND_VALUES]), (0.5, ["zadd", "_indices", "__rand_int__", KEY])],
    "ycsb_a": [(0.5, READ), (0.5, UPDATE)],
    "ycsb_b": [(0.95, READ), (0.05, UPDATE)],
    "ycsb_c": [(1.0, READ)],
}
"""For each workload, a list of (share, command). The share is the fraction of the workload's requests that
use the command, and also the fraction of the workload's connections that send it.
"""


def load_records(port):
    """Writes every record, so that every read finds its record."""
    with client.connect(port) as connection:
        for first in range(0, RECORD_COUNT, 100):
            requests = (client.encode_command("hmset", f"user:{number:012}", *FIELDS_AND_VALUES) for number in range(first, first + 100))
            client.send_and_expect(connection, b"".join(requests), b"+OK\r\n" * 100)
