"""What the network reveals about a job."""

import asyncio

from hamgr.adapters.datagram.calls import Call, Calls
from hamgr.adapters.datagram.channel import Topic
from hamgr.jobs.supervisor import MESSAGE_BYTES_MAX, VALUE_BYTES_MAX
from hamgr.model.codec import DatagramCodec
from hamgr.model.jobs import JobReply, JobRequest, Run, RunState, Trigger
from tests.support.channels import Network

KEYS = [b"a" * 32, b"b" * 32]


def test_arguments_and_the_largest_reply_are_encrypted_during_a_key_rotation():
    network = Network()
    request = JobRequest(action="start", group="crm", name="j", arguments=("canary",))
    run = Run(
        id=2**62,
        node="n" * 63,
        trigger=Trigger.REQUEST,
        state=RunState.INTERRUPTED,
        message="m" * 100,
        output="canary".ljust(MESSAGE_BYTES_MAX),
        values={"v": "canary".ljust(VALUE_BYTES_MAX)},
    )

    async def serve(peer, received):
        return JobReply(run=run if received == request else None)

    def start(node, keys):
        channel = network.start(node)
        channel.codec = DatagramCodec("crm", keys)
        return Calls(channel, Topic.JOB, Call[JobRequest, JobReply], serve)

    caller, _ = start("n1", KEYS), start("n2", KEYS[::-1])
    assert asyncio.run(asyncio.wait_for(caller.call("n2", request), 60)).run == run
    assert not any(b"canary" in each.data for each in network.captured)


def test_key_stream_depends_on_the_key_and_the_nonce():
    codec = DatagramCodec("crm", KEYS)
    streams = {codec.apply_cipher(bytes(32), n, key) for n in (b"1", b"2") for key in codec.keys}
    assert len(streams) == 4
