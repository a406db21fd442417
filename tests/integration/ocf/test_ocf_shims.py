"""The emulated Pacemaker commands, called as resource agents call them."""

import asyncio
import stat
from collections.abc import Awaitable, Callable
from pathlib import Path
from xml.etree import ElementTree

import pytest

from hamgr.adapters.attributes.store import Lifetime, parse_score
from hamgr.drivers.ocf.agent import ResourceAgent
from hamgr.drivers.ocf.options import ShimOption, UsageError, read, table
from hamgr.model.topology import ClusterTopology, ServiceLocations
from tests.integration.ocf.ocf_service import GROUP, SERVICE, Service, serve, write_agent
from tests.support.attributes import LocalAttributes

pytestmark = pytest.mark.nightly


PEERS = ClusterTopology(
    nodes=("n1", "n2", "n3"),
    online=("n1", "n2"),
    locate=lambda *_: ServiceLocations(promoted=("n2",), unpromoted=("n1",)),
)
NOSUCH = "crm_attribute: Error performing operation: No such device or address\n"


def with_shims(tmp_path: Path, scenario: Callable[[Service], Awaitable[None]]) -> None:
    async def wrapper(service: Service) -> None:
        service.set_topology(lambda: PEERS)
        await scenario(service)

    serve(
        tmp_path,
        ResourceAgent(name="ocf:test:thing", promotable=True),
        wrapper,
        write_agent(tmp_path, "exit 0"),
    )


def each(tmp_path: Path, *calls: tuple[str, int, str, str]) -> None:
    """Run each (command line, status, stdout, stderr) in order and compare the results."""

    async def scenario(service: Service) -> None:
        for command, *wanted in calls:
            assert (command, *await service.shim(*command.split())) == (command, *wanted)

    with_shims(tmp_path, scenario)


# ---- Attributes


def test_attribute_is_set_read_and_deleted(tmp_path: Path) -> None:
    each(
        tmp_path,
        ("crm_attribute -N n1 -l reboot --name a -G -q", 105, "", NOSUCH),
        ("crm_attribute -N n1 -l reboot --name a -G -q --default 5", 0, "5\n", ""),
        ("crm_attribute -N n1 -l reboot --name a -v true", 0, "", ""),
        ("crm_attribute -N n1 -l reboot --name a --quiet", 0, "true\n", ""),
        ("crm_attribute -l reboot -n a --query", 0, "scope=status  name=a value=true\n", ""),
        ("crm_attribute -N n1 -l forever --name a -G -q", 105, "", NOSUCH),
        ("crm_attribute -N n2 -l reboot --name a -G -q", 105, "", NOSUCH),
        ("crm_attribute --lifetime=reboot --name=a --node=n1 --delete", 0, "", ""),
        ("crm_attribute --lifetime=reboot --name=a --node=n1 --delete", 0, "", ""),
        ("crm_attribute -N n1 -l reboot --name a -G -q", 105, "", NOSUCH),
    )


def test_node_names_ignore_case(tmp_path: Path) -> None:
    each(
        tmp_path,
        ("crm_attribute -N N2 -l reboot --name a -v 1", 0, "", ""),
        ("crm_attribute -N n2 -l reboot --name a -G -q", 0, "1\n", ""),
    )


def test_node_and_cluster_attributes_are_separate(tmp_path: Path) -> None:
    each(
        tmp_path,
        ("crm_attribute -l forever -N n2 -n a -v theirs", 0, "", ""),
        ("crm_attribute --type crm_config --name a -s mysql_replication -v all", 0, "", ""),
        ("crm_attribute -l forever -N n1 -n a -v own", 0, "", ""),
        ("crm_attribute --type nodes --node n2 -n a -G -q", 0, "theirs\n", ""),
        (
            "crm_attribute --type crm_config --name a -s mysql_replication --query -q",
            0,
            "all\n",
            "",
        ),
        ("crm_attribute --name a --query", 0, "scope=crm_config  name=a value=all\n", ""),
        ("crm_attribute -l forever -n a -G --quiet", 0, "own\n", ""),
        (
            "crm_attribute --type=crm_config --name=stonith-enabled --query --quiet --default=true",
            0,
            "true\n",
            "",
        ),
    )


def test_setting_a_peer_attribute_waits_for_publication(tmp_path: Path) -> None:
    """Regression: a primary acknowledged commits and died before its replica knew it lagged."""

    async def scenario(service: Service) -> None:
        attributes, waits, known = service.driver._attributes, asyncio.Event(), False
        polls = 0

        def unpublished() -> bool:
            nonlocal polls
            polls += 1
            if polls > 3:  # called before and after the command, then polled
                waits.set()
            return attributes.get("n2", "a", Lifetime.REBOOT) is not None and not known

        service.driver._shims._unpublished = unpublished
        call = asyncio.create_task(
            service.shim("crm_attribute", "-l", "reboot", "-N", "n2", "-n", "a", "-v", "1")
        )
        async with asyncio.timeout(60):
            await waits.wait()
        assert not call.done()
        known = True
        assert await call == (0, "", "")

    with_shims(tmp_path, scenario)


def test_attrd_updater_output_matches_pacemaker(tmp_path: Path) -> None:
    each(
        tmp_path,
        ("attrd_updater -p -n crm-app-gtid -U 0-1-7", 0, "", ""),
        (
            "attrd_updater -p -N n1 -n crm-app-gtid -Q",
            0,
            'name="crm-app-gtid" host="n1" value="0-1-7"\n',
            "",
        ),
        ("attrd_updater -n pingd -B 100 -d 5s", 0, "", ""),
        ("attrd_updater -n pingd -N n2 -v 200 -S status -q", 0, "", ""),
        (
            "attrd_updater -n pingd -Q -A",
            0,
            'name="pingd" host="n1" value="100"\nname="pingd" host="n2" value="200"\n',
            "",
        ),
        ("attrd_updater -D -n pingd -d 5s", 0, "", ""),
        (
            "attrd_updater -n pingd -Q",
            105,
            "",
            "attrd_updater: Could not query value of pingd: attribute does not exist\n",
        ),
        ("crm_attribute -l reboot -N n2 -n pingd -G -q", 0, "200\n", ""),
    )


def test_cibadmin_lists_the_nodes_that_have_an_attribute(tmp_path: Path) -> None:
    async def scenario(service: Service) -> None:
        for node in ("n2", "n3"):
            service.attributes.set(node, "cookie", f"rabbit@{node}", Lifetime.REBOOT)
        for state, nodes in ("[@crmd='online']", ("n2",)), ("", ("n2", "n3")):
            code, out, _ = await service.shim(
                "cibadmin", "-Q", "--xpath", f"//node_state{state}//nvpair[@name='cookie']"
            )
            found = [item.get("value") for item in ElementTree.fromstring(out)]
            assert (code, found) == (0, [f"rabbit@{node}" for node in nodes])
        assert (await service.shim("cibadmin", "-Q"))[0] == 3

    with_shims(tmp_path, scenario)


# ---- Scores


def test_promotion_score_is_posted_when_it_changes(tmp_path: Path) -> None:
    async def scenario(service: Service) -> None:
        for command in (
            "crm_attribute --promotion -v 5",
            "crm_attribute -p -v 5",
            "crm_attribute -N n1 -l reboot -n master-crm-app -v 1000",
            "crm_master -Q -l reboot -v INFINITY",
            "crm_attribute -p -v -INFINITY",
            "crm_attribute --promotion=crm-app -v 10",
            "crm_master -l reboot -D",
            "crm_attribute -N n2 -p -v 7",
            "crm_attribute -p other -v 8",
        ):
            code, _, err = await service.shim(*command.split())
            assert (command, code, err) == (command, 0, "")
        assert [item.score for item in service.scores] == [5, 1000, 1000000, -1000000, 10, -1]
        assert {(item.group, item.service) for item in service.scores} == {(GROUP, SERVICE)}
        assert service.attributes.get("n2", "master-crm-app", Lifetime.REBOOT) == "7"
        assert await service.shim("crm_attribute", "-p", "-G", "-q", "-N", "n2") == (0, "7\n", "")

    with_shims(tmp_path, scenario)


def test_invalid_score_prevents_promotion(tmp_path: Path) -> None:
    async def scenario(service: Service) -> None:
        await service.shim("crm_attribute", "-l", "forever", "-n", "master-crm-app", "-v", "7")
        await service.shim("crm_attribute", "-p", "-v", "high")
        assert [(item.score, item.reason) for item in service.scores] == [
            (7, ""),
            (-1000000, "promotion score 'high' is not a number"),
        ]

    with_shims(tmp_path, scenario)


def test_ban_sets_the_lowest_score(tmp_path: Path) -> None:
    async def scenario(service: Service) -> None:
        assert (await service.shim("crm_resource", "-B", "-r", "crm-app", "-N", "n1", "-Q"))[0] == 0
        assert [item.score for item in service.scores] == [-1000000]

    with_shims(tmp_path, scenario)


@pytest.mark.parametrize(
    "text, points",
    [
        ("5", 5),
        ("-3", -3),
        ("+7", 7),
        ("INFINITY", 1000000),
        ("-INFINITY", -1000000),
        ("99999999", 1000000),
    ],
)
def test_scores_are_parsed(text: str, points: int) -> None:
    assert parse_score(text) == points


# ---- Cluster state


def test_crm_node_and_crm_resource_report_the_topology(tmp_path: Path) -> None:
    each(
        tmp_path,
        ("crm_node -n", 0, "n1\n", ""),
        ("crm_node -i", 0, "1\n", ""),
        ("crm_node -l", 0, "1 n1 member\n2 n2 member\n3 n3 lost\n", ""),
        ("crm_node --list", 0, "1 n1 member\n2 n2 member\n3 n3 lost\n", ""),
        ("crm_node -p", 0, "n1 n2\n", ""),
        ("crm_node -l -p", 0, "n1 n2\n", ""),
        ("crm_node -q", 0, "1\n", ""),
        ("crm_node --name-for-id=2", 0, "n2\n", ""),
        ("crm_node -N 9", 105, "", "crm_node: no node has the id 9\n"),
        (
            "crm_resource --locate -r crm-app",
            0,
            "resource crm-app is running on: n2 Promoted\nresource crm-app is running on: n1 \n",
            "",
        ),
        ("crm_resource -W -Q", 0, "n2\nn1\n", ""),
    )


def test_crm_mon_output_matches_the_patterns_of_agents(tmp_path: Path) -> None:
    """The patterns are those of the galera, redis and pgsql agents."""

    async def scenario(service: Service) -> None:
        for command in ("-1 --output-as=xml", "-1 --as-xml", "-1X", "-r --as-xml"):
            code, out, _ = await service.shim("crm_mon", *command.split())
            document = ElementTree.fromstring(out)
            assert code == 0
            assert len(document.findall(".//nodes/node[@type='member'][@unclean='false']")) == 3
            assert [
                item.get("name") for item in document.findall(".//nodes/node[@online='true']")
            ] == ["n1", "n2"]
        for pattern in (
            r'<resource id="crm-app" .* role="(Promoted|Master)"',
            r'resource.*id="crm-app".* role="(Promoted|Master)".* active="true".* '
            r'orphaned="false".* failed="false"',
            r'<node name="n2" .* online="true"',
        ):
            assert (await grep(service, pattern))[0] == 0, pattern
        assert (await grep(service, r'<node name="n3" .* online="true"'))[0] == 1
        assert (await service.shim("crm_mon", "-1"))[0] == 3

    with_shims(tmp_path, scenario)


async def grep(service: Service, pattern: str) -> tuple[int, str, str]:
    """Search the output of crm_mon with grep, as resource agents do."""
    _, out, _ = await service.shim("crm_mon", "-1", "--output-as=xml")
    process = await asyncio.create_subprocess_exec(
        "grep", "-q", "-i", "-E", pattern, stdin=asyncio.subprocess.PIPE
    )
    await process.communicate(out.encode())
    return process.returncode or 0, "", ""


# ---- Errors


@pytest.mark.parametrize(
    ("command", "status", "message"),
    [
        ("crm_failcount -G -r x", 3, "`hamgr status`"),
        ("stonith_admin --reboot=n2", 3, "cannot fence nodes"),
        ("crm_attribute -N n1 --name standby -v on", 3, "`hamgr standby NODE`"),
        ("crm_attribute -t nodes --node n1 -z -n cpu", 64, "--utilization"),
        ("crm_attribute --bogus", 64, "unknown option --bogus"),
        ("crm_attribute -n", 64, "option -n needs a value"),
        ("crm_resource --list-operations -N n1", 64, "unknown option --list-operations"),
    ],
)
def test_unsupported_usage_fails_with_a_message(
    tmp_path: Path, command: str, status: int, message: str
) -> None:
    async def scenario(service: Service) -> None:
        code, out, err = await service.shim(*command.split())
        assert (code, out) == (status, "")
        assert err.startswith(f"{command.split()[0]}: ") and message in err

    with_shims(tmp_path, scenario)


def test_command_exits_with_102_if_the_agent_is_not_running(tmp_path: Path) -> None:
    async def scenario(service: Service) -> None:
        await service.driver.close()
        code, out, err = await service.shim("crm_node", "-n")
        assert (code, out) == (102, "") and err.startswith(
            "crm_node: cannot reach the hamgr agent: "
        )

    with_shims(tmp_path, scenario)


def test_malformed_request_is_rejected(tmp_path: Path) -> None:
    async def scenario(service: Service) -> None:
        for request in b"", b"\0", b"x\0rm\0-rf", b"\xff" * 10, b"y" * (1 << 17):
            reader, writer = await asyncio.open_unix_connection(
                service.commands.parent / "shims.sock"
            )
            try:
                writer.write(request)
                writer.write_eof()
                assert (await reader.read()).startswith(b"64\n0\n")
            except ConnectionError:
                assert len(request) > 1 << 16, "only an oversized request may be dropped"
            writer.close()
        assert (await service.shim("crm_node", "-n"))[1] == "n1\n"

    with_shims(tmp_path, scenario)


@pytest.mark.affected
def test_only_root_can_access_the_commands(tmp_path: Path) -> None:
    async def scenario(service: Service) -> None:
        for path in (service.commands, service.commands.parent / "shims.sock"):
            assert stat.S_IMODE(path.stat().st_mode) & 0o077 == 0

    with_shims(tmp_path, scenario)


def test_options_are_parsed_like_glib() -> None:
    known = table("name=,n promotion?,p quiet,q delete,D")

    def given(text: str) -> list[tuple[str, str]]:
        return [tuple(item) for item in read(known, tuple(text.split()))]

    assert given("-n a --name=b --name c -nd") == [
        ("name", "a"),
        ("name", "b"),
        ("name", "c"),
        ("name", "d"),
    ]
    assert given("-p -D --promotion=r -p r x") == [
        ("promotion", ""),
        ("delete", ""),
        ("promotion", "r"),
        ("promotion", "r"),
        ("", "x"),
    ]
    assert given("-qD -qn v") == [("quiet", ""), ("delete", ""), ("quiet", ""), ("name", "v")]
    assert list(read(known, ("--name=", "-n", "-1"))) == [
        ShimOption("name"),
        ShimOption("name", "-1"),
    ]
    for wrong in ("-x", "--nam a", "-n"):
        with pytest.raises(UsageError):
            given(wrong)


def test_listeners_are_called_only_for_changes() -> None:
    attributes, changes = LocalAttributes(), []
    attributes.listen(lambda *change: changes.append(change))
    attributes.set("n1", "a", "1", Lifetime.REBOOT)
    attributes.set("n1", "a", "1", Lifetime.REBOOT)
    attributes.set("n2", "a", "2", Lifetime.REBOOT)
    attributes.set("n1", "a", None, Lifetime.REBOOT)
    attributes.set("n1", "a", None, Lifetime.REBOOT)
    assert changes == [("n1", "a", "1"), ("n2", "a", "2"), ("n1", "a", None)]
    assert attributes.nodes_with("a", Lifetime.REBOOT) == ("n2",)
