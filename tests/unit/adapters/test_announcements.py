"""The announcement schedule and the frame templates."""

import asyncio
import random
from ipaddress import ip_address

import pytest

from hamgr.adapters.net import frames, probe, scapy_frames
from hamgr.adapters.net.timers import Announcer
from tests.support.virtual_time import VirtualTimeLoop

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(("version", "size"), [(4, 4), (6, 16)])
def test_filled_templates_equal_the_frames_that_scapy_builds(version: int, size: int) -> None:
    templates = scapy_frames.templates(version)
    rng = random.Random(version)
    cases = [(rng.randbytes(size), rng.randbytes(6)) for _ in range(50)]
    # Real addresses may contain the bytes of the placeholders.
    placeholder = frames.PLACEHOLDER_ADDRESSES[version].packed
    cases.append(((frames.PLACEHOLDER_MAC * 3)[:size], (placeholder * 2)[-6:]))
    for address, mac in cases:
        for name, expected in scapy_frames.build(str(ip_address(address)), mac.hex(":")).items():
            fill = frames.replace_placeholders if name == "solicitation" else frames.fill_frame
            assert fill(templates[name], address, mac) == expected, name


def test_cached_probe_templates_equal_the_output_of_scapy() -> None:
    assert scapy_frames.templates(4)["probe"] == probe.ARP_PROBE_TEMPLATE
    assert scapy_frames.templates(6)["solicitation"] == probe.SOLICITATION_TEMPLATE


def test_announcements_repeat_every_minute_and_restart_on_request() -> None:
    announced: list[tuple[float, bool]] = []

    async def scenario() -> None:
        loop = asyncio.get_running_loop()
        announcer = Announcer(lambda group, first: announced.append((round(loop.time(), 3), first)))
        announcer.start("g")
        await asyncio.sleep(200)
        announcer.start("g")
        await asyncio.sleep(3)
        announcer.stop("g")
        await asyncio.sleep(1000)

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(scenario())
    assert announced == [
        (0, True),
        (0.2, False),
        (1, False),
        (5, False),
        (65, False),
        (125, False),
        (185, False),
        (200, True),
        (200.2, False),
        (201, False),
    ]
