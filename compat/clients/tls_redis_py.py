"""Tests redis-py over TLS. `compat/tls.py` runs this script.

The checks cover a single connection, a pool shared by threads, pub/sub and the cluster client.
"""

import sys
import threading

import redis
from redis.cluster import RedisCluster

LONG_VALUE = b"0123456789abcdef" * (1 << 20)


def main(port, ca, certificate, key):
    """Runs all checks against the nodes on `port` and the next two ports. `ca`, `certificate` and `key` are
    the paths of the CA certificate, the client's certificate and the client's private key.
    """
    tls_options = {"host": "127.0.0.1", "ssl": True, "ssl_ca_certs": ca}
    tls_options_with_certificate = {**tls_options, "ssl_certfile": certificate, "ssl_keyfile": key}
    client = redis.Redis(port=port, **tls_options)
    other_client = redis.Redis(port=port + 1, **tls_options_with_certificate)
    client.set("long", LONG_VALUE)
    assert other_client.get("long") == LONG_VALUE
    pipeline = client.pipeline(transaction=False)
    for number in range(10_000):
        pipeline.set(f"many:{number}", number)
    assert all(pipeline.execute())
    check_connection_pool(other_client)
    check_pubsub(client, other_client)
    check_cluster_client(port, tls_options_with_certificate)
    print("all checks passed")


def check_connection_pool(client):
    """Increments one counter from several threads, each of which takes its own connection from the pool."""

    def increment_repeatedly():
        for _ in range(200):
            client.incr("count")

    threads = [threading.Thread(target=increment_repeatedly) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert int(client.get("count")) == 1_600


def check_pubsub(client, other_client):
    """Checks that a message published on one node reaches a subscriber on another node."""
    subscriber = other_client.pubsub(ignore_subscribe_messages=True)
    subscriber.subscribe("channel")
    while subscriber.get_message(timeout=1.0):
        pass
    client.publish("channel", "message")
    message = subscriber.get_message(timeout=10.0)
    assert message and message["data"] == b"message", message


def check_cluster_client(port, tls_options):
    """Checks that the cluster client discovers the TLS ports, and reaches every node through them."""
    cluster = RedisCluster(port=port, **tls_options)
    ports = sorted(node.port for node in cluster.get_nodes())
    assert ports == [port, port + 1, port + 2], ports
    for number in range(300):
        cluster.set(f"cluster:{number}", number)
    assert all(int(cluster.get(f"cluster:{number}")) == number for number in range(300))


if __name__ == "__main__":
    main(int(sys.argv[1]), *sys.argv[2:])
