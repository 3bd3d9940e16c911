#!/usr/bin/env python3
"""Compares Gyre with redis-server on larger transactions and scripts, a job queue and pub/sub.

Each round runs every case (workload) on each system in turn, so that other load on the machine affects all
systems equally. Each measurement starts when the servers are idle. For each case and system, the script
prints the median throughput, its ratio to the throughput of Redis (higher is better), and the CPU time of all
server processes.
"""

import argparse
import os
import random
import statistics
import sys

sys.dont_write_bytecode = True
sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))

from side import client, measure  # noqa: E402
from side.systems import DEFAULT_BINARY, SYSTEMS  # noqa: E402

# redis-server, Gyre with one node, and Gyre with three nodes.
MEASURED_SYSTEMS = ("redis", "one", "three")
KEY_COUNT = 100_000
SETS_PER_TRANSACTION = 10

ONE_KEY_SCRIPT = """
local n = redis.call('INCR', KEYS[1])
if n > 1000000 then
  redis.call('SET', KEYS[1], 0)
end
redis.call('EXPIRE', KEYS[1], 60)
local left = redis.call('TTL', KEYS[1])
if left < 0 then
  return redis.error_reply('the key has no TTL')
end
return n
"""
FIVE_KEYS_SCRIPT = """
local sum = 0
for i = 1, 5 do
  local value = tonumber(redis.call('GET', KEYS[i]) or 0)
  if value > 1000000 then
    value = 0
  end
  redis.call('SET', KEYS[i], value + 1)
  sum = sum + value
end
return sum
"""
# `ADD_JOB_SCRIPT` runs the same commands as the `addStandardJob` script of BullMQ, a job queue library.
# `PROCESS_JOB_SCRIPT` runs the commands that BullMQ's `moveToActive` and `moveToFinished` scripts run for one
# job.
ADD_JOB_SCRIPT = """
local id = redis.call('INCR', KEYS[1] .. 'id')
local job = KEYS[1] .. id
redis.call('HMSET', job, 'name', 'mail', 'data', ARGV[1], 'opts', '{}', 'timestamp', ARGV[2], 'delay', 0, 'priority', 0)
redis.call('XADD', KEYS[1] .. 'events', 'MAXLEN', '~', 10000, '*', 'event', 'added', 'jobId', id, 'name', 'mail')
if redis.call('HEXISTS', KEYS[1] .. 'meta', 'paused') == 1 then
  redis.call('LPUSH', KEYS[1] .. 'paused', id)
else
  redis.call('LPUSH', KEYS[1] .. 'wait', id)
end
redis.call('XADD', KEYS[1] .. 'events', 'MAXLEN', '~', 10000, '*', 'event', 'waiting', 'jobId', id)
return id
"""
PROCESS_JOB_SCRIPT = """
local id = redis.call('RPOPLPUSH', KEYS[1] .. 'wait', KEYS[1] .. 'active')
if not id then
  return redis.error_reply('the queue is empty')
end
local job = KEYS[1] .. id
redis.call('SET', job .. ':lock', ARGV[1], 'PX', 30000)
redis.call('XADD', KEYS[1] .. 'events', 'MAXLEN', '~', 10000, '*', 'event', 'active', 'jobId', id, 'prev', 'waiting')
redis.call('HSET', job, 'processedOn', ARGV[2])
local data = redis.call('HGETALL', job)
if redis.call('GET', job .. ':lock') == ARGV[1] then
  redis.call('DEL', job .. ':lock')
end
redis.call('LREM', KEYS[1] .. 'active', -1, id)
redis.call('DEL', job)
redis.call('XADD', KEYS[1] .. 'events', 'MAXLEN', '~', 10000, '*', 'event', 'completed', 'jobId', id, 'returnvalue', '1')
return #data
"""


def benchmark_transaction(system, requests):
    """Benchmarks a transaction of ten SETs. Returns operations per second, like every function in `CASES`."""
    def make_request():
        set_commands = (client.encode_command("set", f"key:{random.randrange(KEY_COUNT)}", "value") for _ in range(SETS_PER_TRANSACTION))
        return client.encode_command("multi") + b"".join(set_commands) + client.encode_command("exec")

    expected = b"+OK\r\n" + b"+QUEUED\r\n" * SETS_PER_TRANSACTION + b"*%d\r\n" % SETS_PER_TRANSACTION + b"+OK\r\n" * SETS_PER_TRANSACTION
    return client.measure_throughput(system.port, measure.CLIENTS, requests, make_request, expected)


def script_benchmark(source, *args):
    """Returns a benchmark function that runs the Lua script `source` with the EVAL arguments `args`."""
    def run(system, requests):
        command = ["eval", " ".join(source.split("\n")).strip(), *map(str, args)]
        return measure.run_redis_benchmark(system.port, system.pids, requests, KEY_COUNT, command)["rps"]

    return run


def publish_benchmark(subscriber_count):
    """Returns a benchmark function that publishes to `subscriber_count` subscribers.

    The benchmark function returns only after the subscribers have received every message.
    """
    def run(system, requests):
        # With many subscribers each PUBLISH is expensive, so send only a tenth of the requests.
        requests //= 10 if subscriber_count > 1 else 1
        message_bytes = len(b"*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n$4\r\ntext\r\n")
        with client.Subscribers(system.port, subscriber_count, b"news") as subscribers:
            rps = measure.run_redis_benchmark(system.port, system.pids, requests, 0, ["publish", "news", "text"])["rps"]
            subscribers.wait_for(message_bytes * requests * subscriber_count)
        return rps

    return run


def benchmark_blocking_pop(system, requests):
    """Measures the median latency from an LPUSH to the reply of a blocked BRPOP. Returns 1 / latency, in operations per second."""
    return 1 / statistics.median(client.blocking_pop_latencies(system.port, max(requests // 50, 20)))


def benchmark_job_queue(system, requests):
    """Adds jobs to one queue, and then processes them. Returns the average number of scripts per second."""
    rates = [script_benchmark(source, 1, "bull:mail:", "worker:1", 1766600000000)(system, requests) for source in (ADD_JOB_SCRIPT, PROCESS_JOB_SCRIPT)]
    return statistics.harmonic_mean(rates)


# redis-benchmark replaces `__rand_int__` with a random number.
RANDOM_KEYS = [f"{name}:__rand_int__" for name in "abcde"]
CASES = {
    "transaction of 10 SETs": benchmark_transaction,
    "script, one key": script_benchmark(ONE_KEY_SCRIPT, 1, RANDOM_KEYS[0]),
    "script, five keys": script_benchmark(FIVE_KEYS_SCRIPT, 5, *RANDOM_KEYS),
    "job queue scripts": benchmark_job_queue,
    "BRPOP woken by LPUSH": benchmark_blocking_pop,
    "PUBLISH to 1 subscriber": publish_benchmark(1),
    "PUBLISH to 100 subscribers": publish_benchmark(100),
}


def main():
    """Runs the comparison."""
    options = parse_arguments()
    running_systems, results = {}, {}
    try:
        for name in MEASURED_SYSTEMS:
            running_systems[name] = SYSTEMS[name](options.binary)
        pids = [pid for system in running_systems.values() for pid in system.pids]
        for round_number in range(options.rounds):
            for case in options.only:
                # Reverse the order of the systems in every second round.
                for name, system in list(running_systems.items())[:: -1 if round_number % 2 else 1]:
                    measure.wait_until_idle(pids)
                    cpu_before = measure.cpu_seconds(system.pids)
                    rate = CASES[case](system, options.requests)
                    cpu_seconds = measure.cpu_seconds(system.pids) - cpu_before
                    results.setdefault((case, name), []).append((rate, cpu_seconds))
    finally:
        for system in running_systems.values():
            system.stop()
    print(f"{options.rounds} rounds, {options.requests:,} requests, {measure.CLIENTS} clients\n")
    headers = [f"{SYSTEMS[name].title}: op/s | ratio to Redis | CPU seconds" for name in MEASURED_SYSTEMS]
    print("| | " + " | ".join(headers) + " |")
    print("|" + "---|" * (1 + 3 * len(MEASURED_SYSTEMS)))
    for case in options.only:
        medians = {name: [statistics.median(values) for values in zip(*results[case, name])] for name in MEASURED_SYSTEMS}
        cells = [f"{rate:,.0f} | {rate / medians['redis'][0]:.2f} | {cpu_seconds:.2f}" for rate, cpu_seconds in medians.values()]
        print(f"| {case} | " + " | ".join(cells) + " |")


def parse_arguments():
    """Parses the command line."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument("--binary", default=DEFAULT_BINARY, help="gyre binary (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=9, help="number of rounds (default: %(default)s)")
    parser.add_argument("--requests", type=int, default=20_000, help="requests per case (default: %(default)s)")
    parser.add_argument("--only", action="append", choices=list(CASES),
                        help="run only this case; may be given several times (default: all cases)")
    parser.add_argument("--quick", action="store_true", help="smoke test: one round of 1,000 requests")
    options = parser.parse_args()
    if options.quick:
        options.rounds, options.requests = 1, 1_000
    options.only = options.only or list(CASES)
    return options


if __name__ == "__main__":
    main()
