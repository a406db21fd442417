"""A stop without the worker succeeds only if no server is left."""

import asyncio
import os
import pwd
import socket

import pytest

from hamgr.drivers.units.definition import Profile, Unit, UnitError
from hamgr.drivers.units.processes import force_stop

pytestmark = pytest.mark.quick


def test_only_a_listener_of_the_servers_user_fails_a_forced_stop(tmp_path):
    def stop(user):
        profile = Profile(user=user, port=port)
        unit = Unit(name="a", profile=profile, cgroup=str(tmp_path / "gone"), run_dir="")
        asyncio.run(force_stop(unit, 0))

    own = pwd.getpwuid(os.getuid()).pw_name
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        stop("daemon")
        with pytest.raises(UnitError):
            stop(own)
    stop(own)
