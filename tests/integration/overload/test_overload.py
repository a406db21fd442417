"""Clients judge an application that is busy, under attack, or broken on one node.

To keep the cluster of one application for further runs:

    HAMGR_SITE=SITE pytest tests/integration/overload -k TestOdoo
    python -m tests.integration.install --site SITE down
"""

import signal
import time
from collections.abc import Iterator
from concurrent.futures import as_completed
from contextlib import ExitStack
from itertools import pairwise

import pytest

from tests.integration.app.adoption import OPERATION, Adoption
from tests.integration.app.harness import KEPT_SITE, App, await_operation
from tests.integration.app.products import Odoo, Product, Wordpress
from tests.integration.app.single_servers import SingleNotes
from tests.integration.install.cluster import status
from tests.integration.install.nodes import CLIENT_ADDRESS, Node, wait_for
from tests.integration.overload import cluster
from tests.integration.overload.cluster import (
    REACTION_S,
    SATURATED,
    ImpatientNotes,
    all_workers,
    fully_used,
    problems,
    undisturbed,
    wait_for_pool,
    work,
)
from tests.integration.overload.visitors import (
    ATTACKER,
    BALANCER,
    NO_RESPONSE,
    Stall,
    Visitors,
    assert_statuses,
    peaks,
    results,
)

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(2400), pytest.mark.usefixtures("formed")]
probe = Product.probe
FEW_WORKERS = f"--set settings.workers={cluster.WORKERS}"


@pytest.fixture(scope="class")
def formed(request: pytest.FixtureRequest) -> Iterator[App]:
    with cluster.formed(request.cls.product) as app:
        yield app


@pytest.fixture(scope="class")
def installed(formed: App, request: pytest.FixtureRequest) -> App:
    if not formed.password:
        workers = all_workers(formed) if formed.product.single_server else cluster.WORKERS
        formed.install(f"--set settings.workers={workers} {request.cls.options}")
    elif not KEPT_SITE:
        # After a failed adoption, fail once, so that the cases do not each wait for health.
        await_operation(formed.cluster.site.nodes[0], OPERATION)
    return formed


@pytest.fixture
def app(installed: App) -> App:
    cluster.end_faults(installed)
    return installed


class Cases:
    """What each application must pass."""

    product: Product
    options = ""
    slow_request_s = 100
    overload_s = 120
    watch_s = 12
    """How long clients look for something that must not happen."""

    def proxy(self, node: Node) -> str:
        """Return the address of a node's proxy, or "" if only the users' address is served."""
        return ""

    def test_service_returns_after_five_times_the_capacity(self, app: App) -> None:
        request_s = 2
        capacity = all_workers(app) / request_s
        wait_for(lambda: not problems(app), "the end of an earlier saturation")
        with undisturbed(app):
            with Visitors(app, patience_s=400) as crowd:
                deadline = time.monotonic() + self.overload_s
                answers = crowd.arrive(probe(request_s), 5 * capacity)
                wait_for(lambda: SATURATED in problems(app), "the problem", REACTION_S)
                time.sleep(max(0, deadline - time.monotonic()))
                reported = [status(node)["problems"] for node in app.cluster.site.nodes]
            assert_statuses(answers, 200, 503)
            assert all(each.retry_after for each in answers if each.status == 503)
            assert peaks(answers[len(answers) // 2 :]) == fully_used(app)
            for of_node in reported:
                assert [each["code"] for each in of_node].count(SATURATED) == 1, of_node
            wait_for_pool(app, app.servers())
            work(app, 1)
            wait_for(lambda: not problems(app), "the end of the problem")

    def test_twice_as_many_slow_requests_as_workers_all_finish(self, app: App) -> None:
        with undisturbed(app), Visitors(app, patience_s=3 * self.slow_request_s + 30) as crowd:
            path = probe(self.slow_request_s)
            requests = [crowd.send(path) for _ in range(2 * all_workers(app))]
            for request in as_completed(requests):
                assert_statuses([request.result()], 200)
        assert peaks(results(requests)) == fully_used(app)

    @pytest.mark.parametrize("where", Stall, ids=lambda each: each.name.lower())
    def test_users_work_beside_500_stalled_connections(self, app: App, where: Stall) -> None:
        # The servers must produce these responses, which uses the share of their address.
        source = ATTACKER if where is Stall.RESPONSE else CLIENT_ADDRESS
        with undisturbed(app), Visitors(app) as attacker:
            attacker.stall(where, source, 500)
            work(app, self.watch_s)

    def test_node_with_broken_code_gets_no_users_until_its_repair(self, app: App) -> None:
        broken = app.holder("jobs")
        others = app.cluster.others(broken)
        app.product.break_code(broken)
        for node in app.cluster.site.nodes:
            wait_for_pool(app, others, self.proxy(node))
        with Visitors(app) as crowd:
            answers = crowd.arrive(probe(), 3)
            # After the boot, this proxy knows nothing about the servers.
            through_broken = crowd.arrive(probe(), 3, self.proxy(broken))
            wait_for(lambda: app.holder("jobs") != broken, "the scheduler to leave", REACTION_S)
            wait_for(lambda: problems(app) - {SATURATED}, "a problem", REACTION_S)
            broken.reboot()
            wait_for(lambda: cluster.server_status(broken) == 500, "the broken server to start")
            wait_for_pool(app, others, self.proxy(broken))
            time.sleep(self.watch_s)
        # A connection can be lost if it is being opened while the users' address moves.
        assert_statuses(answers, 200, NO_RESPONSE)
        assert_statuses(through_broken, 200, 503, NO_RESPONSE)
        assert app.holder("jobs") != broken
        work(app, 1)
        app.product.repair_code(broken)
        wait_for_pool(app, app.cluster.site.nodes)
        wait_for(lambda: problems(app) <= {SATURATED}, "the end of the problem")

    @pytest.mark.nightly
    def test_slow_upload_of_200_mb_arrives(self, app: App) -> None:
        part = bytes(500_000)
        count = 400

        def parts() -> Iterator[bytes]:
            """Take longer than the first limits of HAProxy (10 s) and mod_reqtimeout (20 s)."""
            for _ in range(count):
                time.sleep(25 / count)
                yield part

        size = count * len(part)
        headers = {"Content-Length": str(size), "Content-Type": "application/octet-stream"}
        with Visitors(app) as user:
            upload = user.send(probe(), source=CLIENT_ADDRESS, headers=headers, body=parts())
            work(app, self.watch_s)
            assert_statuses([upload.result()], 200)
        assert upload.result().report.received == size

    @pytest.mark.nightly
    def test_only_a_trusted_balancer_names_its_clients(self, app: App) -> None:
        cluster.trust_balancer(app)
        clients = [f"192.0.2.{number + 1}" for number in range(2 * all_workers(app))]
        # Each client has forged the first address, and the balancer has appended the real one.
        headers = [{"X-Forwarded-For": f"198.51.100.1, {each}"} for each in clients]
        with Visitors(app) as crowd:

            def seen_address(source: str) -> str:
                answer = crowd.send(probe(), source=source, headers=headers[0]).result()
                assert_statuses([answer], 200)
                return answer.report.client

            wait_for(lambda: seen_address(BALANCER) != BALANCER, "the new setting", REACTION_S)
            assert seen_address(ATTACKER) == ATTACKER
            answers = results(crowd.send(probe(3), source=BALANCER, headers=h) for h in headers)
        assert_statuses(answers, 200)
        assert [each.report.client for each in answers] == clients
        first_end = min(each.report.ended for each in answers)
        assert peaks(each for each in answers if each.report.began < first_end) == fully_used(app)


class CasesWithAllAddresses(Cases):
    """Every node's proxy has users."""

    options = "--set all_addresses=true"

    def proxy(self, node: Node) -> str:
        return node.address

    def test_limit_holds_when_every_proxy_has_users(self, app: App) -> None:
        with Visitors(app) as crowd:
            proxies = [node.address for node in app.cluster.site.nodes] * all_workers(app)
            answers = results(crowd.send(probe(1.5), proxy=each) for each in proxies)
        assert_statuses(answers, 200)
        assert peaks(answers) == fully_used(app)


class AdoptionFirst:
    """Adopts the application that the other cases use, so that CI needs no further cluster.

    It must be the last base class, because pytest runs the tests of that class first.
    """

    @pytest.mark.ci("Applications")
    def test_adoption_finishes_by_itself_after_a_kill_at_its_cutover(self, formed: App) -> None:
        if KEPT_SITE and formed.password:
            pytest.skip("the kept site has the application already")
        adoption = Adoption(formed, SingleNotes())
        adoption.start_single_server()
        with adoption.judged():
            adoption.kill_at_cutover(FEW_WORKERS)


@pytest.mark.ci("Overload")
class TestNotes(CasesWithAllAddresses, AdoptionFirst):
    """Shorter durations, and the cases that do not depend on the application."""

    product = ImpatientNotes()
    slow_request_s = 20
    overload_s = 20
    watch_s = 4

    @pytest.mark.nightly
    def test_request_beyond_the_time_of_the_queue_gets_a_page_with_503(self, app: App) -> None:
        limit_s = self.product.QUEUE_TIMEOUT_S
        with undisturbed(app), Visitors(app, patience_s=4 * limit_s) as crowd:
            answers = results(crowd.send(probe(limit_s + 10)) for _ in range(2 * all_workers(app)))
        assert_statuses(answers, 200, 503)
        refused = [each for each in answers if each.status == 503]
        assert len(refused) == all_workers(app)
        for answer in refused:
            assert answer.seconds > limit_s - 1
            assert int(answer.retry_after) > 0
            assert "<html" in answer.text

    @pytest.mark.nightly
    def test_office_of_100_people_works_behind_one_address(self, app: App) -> None:
        with Visitors(app) as office:
            for _ in range(6):  # A browser keeps up to six connections.
                answers = results(
                    office.send(probe(0.05), source=CLIENT_ADDRESS, keeps_connection=True)
                    for _ in range(100)
                )
                assert_statuses(answers, 200)
            work(app, 1)

    @pytest.mark.nightly
    @pytest.mark.parametrize("source", [ATTACKER, BALANCER], ids=["direct", "balancer"])
    def test_one_client_cannot_occupy_all_workers(self, app: App, source: str) -> None:
        if source == BALANCER:
            cluster.trust_balancer(app)
        with Visitors(app) as crowd:
            greedy = [
                crowd.send(probe(5), source=source, headers={"X-Forwarded-For": "192.0.2.1"})
                for _ in range(4 * all_workers(app))
            ]
            next(as_completed(greedy))
            other = crowd.send(probe(), source=BALANCER, headers={"X-Forwarded-For": "192.0.2.2"})
            assert_statuses([other.result()], 200)
            ended = results(each for each in greedy if each.done())
        assert_statuses(ended, 200)
        assert len(ended) < all_workers(app), "the other client had to wait for a worker"

    @pytest.mark.nightly
    def test_errors_that_visitors_provoke_remove_no_server(self, app: App) -> None:
        with undisturbed(app), Visitors(app) as crowd:
            answers = crowd.arrive(probe(status=500), 20)
            while len(answers) < 300:
                of_users = cluster.sample(app)
                assert_statuses(of_users, 200)
                assert peaks(of_users).keys() == fully_used(app).keys()
        assert_statuses(answers, 500)

    @pytest.mark.nightly
    def test_errors_of_few_users_are_reported_for_as_long_as_they_last(self, app: App) -> None:
        with Visitors(app) as crowd:
            answers = crowd.arrive(probe(status=500), 0.5)
            wait_for(lambda: len(answers) >= 15 and problems(app), "a problem", 300)
            while len(answers) < 30:
                assert problems(app)
                time.sleep(1)
        assert_statuses(answers, 500)

    @pytest.mark.nightly
    def test_fault_that_all_servers_share_removes_none(self, app: App) -> None:
        site = app.cluster.site
        started = site.each(cluster.server_started)
        site.each(app.product.break_code)
        with Visitors(app) as crowd:
            static = crowd.arrive("/alive", 5)
            wait_for(lambda: problems(app) - {SATURATED}, "a problem", REACTION_S)
            time.sleep(15)  # A single broken server would have left the pool by then.
            wait_for_pool(app, site.nodes, status=500)
            site.each(app.product.repair_code)
            wait_for_pool(app, site.nodes)
        assert_statuses(static, 200)
        assert site.each(cluster.server_started) == started

    @pytest.mark.nightly
    def test_server_without_its_files_gets_no_users_even_the_last(self, app: App) -> None:
        """The mounts hang. Neither `health` nor these requests use a file."""
        nodes = app.cluster.site.nodes
        *others, last = nodes
        mounts = {node: node.processes(cluster.MOUNT_PROCESS) for node in nodes}
        assert all(mounts.values())
        for node in others:
            node.signal(mounts[node], signal.SIGSTOP)
        wait_for_pool(app, [last])
        last.signal(mounts[last], signal.SIGSTOP)
        wait_for(lambda: {each.status for each in cluster.sample(app)} == {503}, "503", REACTION_S)
        time.sleep(self.watch_s)
        assert_statuses(cluster.sample(app), 503)
        for node in nodes:
            node.signal(mounts[node], signal.SIGCONT)
        wait_for_pool(app, nodes)
        work(app, 1)

    @pytest.mark.nightly
    def test_hung_servers_are_restarted_late_and_one_at_a_time(self, app: App) -> None:
        site = app.cluster.site
        start_s = 8
        site.each(lambda node: node.write(cluster.START_DELAY, str(start_s)))
        hung = time.monotonic()
        site.each(lambda node: node.run(f"systemctl kill --signal=STOP {cluster.SERVER_UNIT}"))
        wait_for(lambda: min(site.each(cluster.server_started)) > hung, "all restarts", 300)
        starts = sorted(each - hung for each in site.each(cluster.server_started))
        assert starts[0] >= self.product.RESPONSE_TIMEOUT_S, starts
        assert all(later - earlier >= start_s for earlier, later in pairwise(starts)), starts
        wait_for_pool(app, site.nodes)
        work(app, 1)


class TestWordpress(CasesWithAllAddresses):
    product = Wordpress()
    options = f"{CasesWithAllAddresses.options} --set settings.upload_limit=256M"

    def test_node_with_broken_code_gets_no_users_until_its_repair(self, app: App) -> None:
        broken = app.holder("app")
        session = app.log_in()
        app.product.break_code(broken)
        wait_for(lambda: app.holder("jobs") != broken, "the scheduler to leave", REACTION_S)
        for node in app.cluster.site.nodes:
            wait_for_pool(app, [app.holder("jobs")], self.proxy(node))
        session.write("moved")
        work(app, self.watch_s)
        assert problems(app) - {SATURATED}
        with Visitors(app) as crowd:
            answers = crowd.arrive(probe(), 1)
            broken.reboot()
            wait_for(lambda: broken.processes(cluster.MOUNT_PROCESS), "its files", 300)
            wait_for_pool(app, [app.holder("jobs")], self.proxy(broken))
            work(app, self.watch_s)
        assert_statuses(answers, 200, NO_RESPONSE)
        assert app.holder("app") != broken
        assert problems(app) - {SATURATED}
        app.product.repair_code(broken)
        broken.run(f"hamgr switchover crm-app --to {broken} --yes")
        wait_for_pool(app, [broken])
        wait_for(lambda: problems(app) <= {SATURATED}, "the end of the problem")


class TestOdoo(Cases):
    """It cannot report requests beyond its workers, so it covers the default of one address."""

    product = Odoo()

    def test_websockets_occupy_no_worker(self, app: App) -> None:
        session = app.log_in()
        with ExitStack() as stack, Visitors(app) as crowd:
            streams = [
                stack.enter_context(session.websocket()) for _ in range(4 * all_workers(app))
            ]
            answers = results(crowd.send(probe(3)) for _ in range(2 * all_workers(app)))
            assert_statuses(answers, 200)
            assert peaks(answers) == fully_used(app)
            work(app, 1)
            session.receive_messages(streams[0])
