"""Tests Django Channels: every listener must receive the messages sent to its group and to its own channel.

With the argument `listen`, this script is a listener. Without that argument, the script sends messages. With
the argument `pubsub`, the script uses the pub/sub channel layer, and tests only the messages to the group.
"""

import asyncio
import sys

import job
from channels_redis.core import RedisChannelLayer
from channels_redis.pubsub import RedisPubSubChannelLayer

IS_PUBSUB = "pubsub" in sys.argv


def open_layer():
    """Creates the channel layer for this process."""
    if IS_PUBSUB:
        return RedisPubSubChannelLayer(hosts=[job.URL])
    return RedisChannelLayer(hosts=[job.URL], capacity=2 * job.TOTAL_JOBS, expiry=3600)


async def listen():
    """Joins the group, and records every message that arrives."""
    layer = open_layer()
    channel = await layer.new_channel()
    await layer.group_add("all", channel)
    job.record("ready")
    receivers = [receive_all(layer, channel, f"group {job.PROCESS_INDEX}")]
    if not IS_PUBSUB:
        receivers.append(receive_all(layer, f"own.{job.PROCESS_INDEX}", "channel"))
    await asyncio.gather(*receivers)


async def receive_all(layer, channel, label):
    """Records every message that arrives on `channel`, with the prefix `label`."""
    while True:
        try:
            message = await layer.receive(channel)
        except Exception as error:
            if not job.TEST_KILLS_SERVERS:
                raise
            print(f"retrying after {type(error).__name__}: {error}", flush=True)
            await asyncio.sleep(0.1)
            continue
        job.record(f"{label}: {message['number']}")


async def send():
    """Sends one message to the group for each job number that is assigned to this process. Unless the pub/sub
    layer is in use, also sends each message to one listener's own channel.
    """
    layer = open_layer()
    for number in job.assigned_job_numbers():
        message = {"type": "news", "number": number}
        await with_retries(layer.group_send, "all", message)
        if not IS_PUBSUB:
            await with_retries(layer.send, f"own.{number % job.SENDER_COUNT}", message)


async def with_retries(action, *arguments):
    """The async counterpart of `job.with_retries`, without a time limit."""
    while True:
        try:
            return await action(*arguments)
        except Exception:
            if not job.TEST_KILLS_SERVERS:
                raise
            await asyncio.sleep(0.1)


asyncio.run(listen() if "listen" in sys.argv else send())
