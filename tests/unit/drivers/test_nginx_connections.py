"""The connections for which NGINX waits when it drains a backend."""

import os
import pwd
import socket

import pytest

from hamgr.drivers.balancer.messages import BalancerSetup
from hamgr.drivers.balancer.nginx import Nginx
from hamgr.drivers.balancer.pool import Backend, DesiredUse
from tests.support.limitations import expect, known_limitation

pytestmark = pytest.mark.quick


@known_limitation("L57")
def test_connection_of_another_program_is_not_counted(tmp_path, monkeypatch):
    settings = {"user": pwd.getpwuid(os.getuid()).pw_name, "backends": {"addresses": []}}
    setup = BalancerSetup(
        name="lb", provider="", settings=settings, group=None, directory=str(tmp_path)
    )
    nginx = Nginx(setup)
    monkeypatch.setattr(nginx, "main_process", lambda: 1)
    monkeypatch.setattr(nginx, "_write_upstream", lambda text: None)
    with socket.create_server(("127.0.0.1", 0)) as server:
        pool = (Backend("n1", *server.getsockname(), DesiredUse.DRAIN),)
        assert nginx.apply(pool)["n1"].connections == 0
        with socket.create_connection(server.getsockname()):
            expect(nginx.apply(pool)["n1"].connections == 0, "the backend counts as drained")
