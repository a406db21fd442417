"""What the network reveals about a job."""

import asyncio
from contextlib import suppress

import pytest

from hamgr.adapters.process import cipher
from hamgr.adapters.process.worker import WorkerError
from hamgr.agent.jobs import calls
from hamgr.agent.jobs.supervisor import MESSAGE_BYTES_MAX, VALUE_BYTES_MAX
from hamgr.model.jobs import JobReply, JobRequest, Run, RunState, Trigger
from tests.support.channels import Network

pytestmark = pytest.mark.quick


KEYS = (b"a" * 32, b"b" * 32)
QUERY = JobRequest(action="query", group="crm", name="j")


@pytest.fixture(autouse=True)
def _long_timeouts(monkeypatch):
    for module in (cipher, calls):
        monkeypatch.setattr(module, "TIMEOUT_S", 60)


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

    assert call(network, request, run, KEYS[::-1]).run == run
    assert not any(b"canary" in each.data for each in network.captured)


def call(network, request, run, holder_keys):
    def execute(received):
        return JobReply(run=run if received == request else None)

    async def main():
        caller = calls.JobCalls(network.start("n1"), lambda: KEYS, execute)
        holder = calls.JobCalls(network.start("n2"), lambda: holder_keys, execute)
        try:
            return await caller.call("n2", request)
        finally:
            await asyncio.gather(caller.close(), holder.close())

    return asyncio.run(main())


def test_holder_with_another_key_gives_no_result():
    assert call(Network(), QUERY, None, (b"c" * 32,)) is None


def test_nothing_is_sent_without_the_worker(monkeypatch):
    monkeypatch.setattr(cipher, "HANDLER", "missing:Handler")
    monkeypatch.setattr(cipher, "TIMEOUT_S", 0.5)
    network = Network()
    assert call(network, QUERY, None, KEYS).refusal and not network.captured


def test_idle_worker_ends_and_starts_again(monkeypatch):
    async def main():
        own = cipher.Cipher(lambda: KEYS, b"test")
        data = await own.encrypt(b"text")
        runner = own._runner.for_workers.process
        with monkeypatch.context() as patch, suppress(WorkerError):
            patch.setattr(cipher, "IDLE_S", 0.1)
            assert await own.encrypt(b"text") != data
        await asyncio.to_thread(runner.wait, 60)
        assert await own.decrypt(data) == b"text"
        with pytest.raises(WorkerError):
            await own.decrypt(data[:12] + bytes([data[12] ^ 1]) + data[13:])
        await own.close()

    asyncio.run(main())
