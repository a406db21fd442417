"""The users of the Tryton example lose no request, login, file or job."""

import pytest

from tests.integration.crm.browsers import TrytonUser
from tests.integration.crm.clients import TrytonClient
from tests.integration.crm.scenarios import Scenarios
from tests.integration.crm.sites import TrytonSite
from tests.integration.postgresql.users import failures, working_users
from tests.soak.crm import WEB_VIP

pytestmark = pytest.mark.timeout(1800)


class TestTryton(Scenarios):
    site_type, user_type, client_type = TrytonSite, TrytonUser, TrytonClient

    def test_switchovers_and_a_reboot_fail_no_request(self, crm: TrytonSite) -> None:
        node = next(each for each in crm.nodes if each not in (crm.holder(), crm.users_node()))
        with working_users(crm.site.switch, WEB_VIP) as users, users.observed() as requests:
            crm.gather(node)
            node.reboot()
            crm.wait_healthy()
        assert failures(requests) == []
        assert not users.lost(crm.api())
