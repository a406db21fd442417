"""The translation of a CIB and of corosync.conf."""

import pytest
from click.testing import CliRunner

from hamgr.admin.importer.draft import Options
from hamgr.admin.importer.notes import InputError, Kind
from hamgr.admin.importer.pacemaker.translate import translate
from hamgr.cli.main import main
from hamgr.config.load import parse
from hamgr.model.spec import FORBIDDEN
from hamgr.model.types import SECOND

pytestmark = pytest.mark.quick


COROSYNC = (
    "totem {\n# A comment with a } brace.\ncluster_name: Shop\ntoken: 7000\n}\nnodelist {\n"
    + "".join(
        f"node {{\nnodeid: {n}\nname: n{n}\nring0_addr: 10.0.0.{n}\nring1_addr: fd00::{n}\n}}\n"
        for n in (1, 2, 3)
    )
    + "}\n"
)


def pairs(tag, **values):
    items = (f'<nvpair name="{k.replace("__", "-")}" value="{v}"/>' for k, v in values.items())
    return f"<{tag}>{''.join(items)}</{tag}>"


def primitive(name, body="", agent="ocf:heartbeat:Dummy", **parameters):
    standard, *provider, kind = agent.split(":")
    return (
        f'<primitive id="{name}" class="{standard}" provider="{"".join(provider)}" type="{kind}">'
        f"{pairs('instance_attributes', **parameters)}{body}</primitive>"
    )


def cib(resources, constraints="", more="", **properties):
    nodes = "".join(f'<node id="{n}" uname="n{n}"/>' for n in (1, 2, 3))
    settings = pairs("cluster_property_set", **{"stonith__enabled": "false", **properties})
    return (
        f"<cib><configuration><crm_config>{settings}</crm_config><nodes>{nodes}</nodes>\n"
        f"<resources>{resources}</resources>\n<constraints>{constraints}</constraints>\n{more}"
        "</configuration></cib>"
    )


@pytest.fixture
def run(tmp_path):
    def run(text, is_valid=True):
        (tmp_path / "cib.xml").write_text(text)
        (tmp_path / "corosync.conf").write_text(COROSYNC)
        result = translate(
            tmp_path / "cib.xml", tmp_path / "corosync.conf", Options(zookeeper=["z"])
        )
        assert result.is_valid is is_valid, result.notes
        return parse(result.text).config, result

    return run


def dropped(result):
    return sorted(note.subject for note in result.notes if note.kind is Kind.DROPPED)


def test_corosync_supplies_the_name_the_rings_and_the_timing(run):
    config, _ = run(cib(primitive("a")))
    assert config.cluster.name == "shop" and config.timing.failure_timeout == 7 * SECOND
    assert [*map(str, config.node["n2"].addresses)] == ["10.0.0.2", "fd00::2"]


def test_group_keeps_its_order_around_the_vip_and_its_operations(run):
    operations = (
        '<operations><op name="start" timeout="2min" interval="0"/>'
        '<op name="monitor" interval="5s" timeout="7"/></operations>'
    ) + pairs("meta_attributes", migration__threshold=3, failure__timeout="PT10M")
    vip = primitive(
        "ip", agent="ocf:heartbeat:IPaddr2", ip="10.0.0.100", cidr_netmask="255.255.255.0"
    )
    members = primitive("fs", operations) + vip + primitive("web", agent="systemd:nginx")
    config, result = run(cib(f'<group id="G">{members}</group>'))
    first, second = config.group["g"].service
    assert str(config.group["g"].vips[0].address) == "10.0.0.100/24"
    assert (first.after_vips, second.after_vips, second.settings.unit) == (
        False,
        True,
        "nginx.service",
    )
    assert (first.start_timeout, first.stop_timeout) == (120 * SECOND, 20 * SECOND)
    assert (first.monitor.interval, first.monitor.timeout) == (5 * SECOND, 7 * SECOND)
    assert (first.max_restarts, first.restart_window) == (2, 600 * SECOND)
    assert result.is_complete


def test_clones_and_their_constraints(run):
    meta = pairs("meta_attributes", promotable="true", notify="true")
    config, result = run(
        cib(
            f'<clone id="db-clone">{meta}{primitive("db")}</clone>'
            f'<clone id="lb-clone">{primitive("lb")}</clone>{primitive("app")}',
            '<rsc_colocation rsc="app" with-rsc="db-clone" with-rsc-role="Master" score="1000000"/>'
            '<rsc_colocation rsc="app" with-rsc="lb-clone" score="50"/>'
            '<rsc_order first="db-clone" first-action="promote" then="app"/>'
            '<rsc_location rsc="db-clone" role="Promoted" node="n3" score="-INFINITY"/>'
            '<rsc_location rsc="app" node="n1" score="-INFINITY"/>',
        )
    )
    database = config.group["db"]
    assert database.service[0].promotable and database.service[0].settings.notify
    assert len(database.nodes) == 3 and database.prefer == {"n1": FORBIDDEN, "n3": FORBIDDEN}
    assert config.group["lb"].mode == "clone"
    assert [(c.group, c.score) for c in database.colocate_with] == [("lb", 50)]
    assert [each.name for each in database.service] == ["db", "app"] and result.is_complete


def test_connectivity_rule_becomes_an_attribute_rule(run):
    rule = (
        '<rsc_location rsc="a"><rule score="-INFINITY" boolean-op="or">'
        '<expression attribute="pingd" operation="not_defined"/>'
        '<expression attribute="pingd" operation="lte" value="0"/></rule></rsc_location>'
    )
    config, _ = run(cib(primitive("a"), rule))
    assert config.group["a"].node_attributes == {"pingd": "> 0"}


def test_only_the_constraint_that_closes_a_cycle_is_dropped(run):
    members = "".join(f'<resource_ref id="{name}"/>' for name in "abc")
    config, result = run(
        cib(
            "".join(map(primitive, "abc")),
            f'<rsc_order id="set"><resource_set>{members}</resource_set></rsc_order>'
            '<rsc_order id="back" first="c" then="a"/>',
        )
    )
    assert [config.group[name].start_after for name in "abc"] == [(), ("a",), ("b",)]
    assert dropped(result) == ["rsc_order back"]


def test_unknown_elements_attributes_and_settings_are_reported(run):
    body = pairs("meta_attributes", novel="1") + pairs("utilization", cpu=1)
    disabled = primitive("off", pairs("meta_attributes", target__role="Stopped"))
    config, result = run(
        cib(
            primitive("a", body) + disabled + '<bundle id="b"><docker image="x"/></bundle>',
            '<rsc_location id="l" rsc="a" node="n1" score="1" future="x"/>',
        )
    )
    assert [*config.group] == ["a"]
    assert dropped(result) == [
        "bundle b",
        "novel",
        "primitive off",
        "rsc_location l",
        "utilization",
    ]


DEVICES = primitive(
    "pdu", agent="stonith:fence_apc", pcmk_host_map="n1:1;n2:2;n3:3", ip="pdu", passwd="hunter2"
) + primitive("ipmi", agent="stonith:fence_ipmilan", pcmk_host_list="n1", pcmk_delay_base="5s")


def levels(config, node):
    return {fence.agent: fence.level for fence in config.fence.values() if node in fence.nodes}


def test_devices_without_a_topology_are_alternatives(run):
    config, _ = run(cib(DEVICES + primitive("a"), stonith__enabled="true"))
    assert levels(config, "n1") == {"fence_apc": 1, "fence_ipmilan": 2}
    assert config.group["a"].fencing == "required" and config.fence["pdu"].nodes["n2"] == "2"


def test_topology_can_give_a_device_another_level_for_each_node(run):
    topology = (
        '<fencing-topology><fencing-level target="n1" index="5" devices="pdu"/>'
        '<fencing-level target="n1" index="2" devices="ipmi"/></fencing-topology>'
    )
    config, _ = run(cib(DEVICES, more=topology))
    assert levels(config, "n1") == {"fence_ipmilan": 1, "fence_apc": 2}
    assert levels(config, "n2") == {"fence_apc": 1}


@pytest.mark.parametrize("agent", ["fence_sbd", "fence_scsi", "fence_ipmilan"])
def test_lost_fencing_is_invalid_until_edited(run, agent):
    device = primitive("d", agent=f"stonith:{agent}", pcmk_host_list="n1")
    config, result = run(cib(device + primitive("a"), stonith__enabled="true"), is_valid=False)
    assert config is None
    assert parse(result.text.replace('"required"', '"lease"')).config is not None


def test_clone_that_fences_on_failure_needs_a_device(run):
    monitor = '<operations><op id="m" name="monitor" interval="9" on-fail="fence"/></operations>'
    clone = f'<clone id="c">{primitive("a", monitor)}</clone>'
    run(cib(clone))
    run(cib(clone, stonith__enabled="true"), is_valid=False)


def test_promotable_database_agent_is_invalid(run):
    database = primitive("db", agent="ocf:heartbeat:pgsql")
    run(cib(database))
    run(cib(f'<master id="m">{database}</master>'), is_valid=False)


def test_passwords_go_to_private_files_and_are_never_printed(run, tmp_path):
    config, _ = run(cib(DEVICES + primitive("a", db_password="hunter3")))
    directory = tmp_path / "secrets"
    arguments = ["import", "pacemaker", str(tmp_path / "cib.xml"), "--secrets-dir", str(directory)]
    assert "hunter" not in CliRunner().invoke(main, arguments).output
    file = directory / config.fence["pdu"].secrets["password"].rpartition("/")[2]
    assert file.read_text() == "hunter2\n" and file.stat().st_mode & 0o777 == 0o600
    file.write_text("another\n")
    assert CliRunner().invoke(main, arguments).exit_code == 1
    assert file.read_text() == "another\n"


def test_values_cannot_add_toml(run):
    config, _ = run(cib(primitive("a&#10;[x]", text="&quot;&#10;[y]&#x85;")))
    (group,) = config.group.values()
    assert group.service[0].settings.parameters == {"text": '"\n[y]\x85'}


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ('\n<!DOCTYPE c [<!ENTITY a "b"><!ENTITY b "&a;&a;">]><cib>&b;</cib>', 2),
        ('<!DOCTYPE c SYSTEM "file:///etc/passwd"><cib/>', 1),
        ('<?xml version="1.0" encoding="none"?><cib/>', 1),
        ("<cib>\n<a></cib>", 2),
        ("\n<html/>", 2),
        ("<a>" * 1000, 1),
        (cib('<primitive id="a" template="none"/>'), 2),
        (cib(primitive("a", '<operations id-ref="none"/>')), 2),
        (cib(primitive("a"), '<rsc_location rsc="a" node="n1" score="much"/>'), 3),
    ],
    ids=lambda value: str(value)[:20],
)
def test_malformed_input_gets_a_located_error(run, text, line):
    with pytest.raises(InputError) as error:
        run(text)
    assert error.value.location.line == line


@pytest.mark.parametrize(
    "meta", [{"target__role": "Stopped"}, {"is__managed": "false"}, {"maintenance": "true"}]
)
def test_disabled_member_keeps_the_later_members_from_running(run, meta):
    disabled = primitive("fs", pairs("meta_attributes", **meta))
    config, result = run(cib(f'<group id="g">{primitive("a")}{disabled}{primitive("db")}</group>'))
    assert [service.name for service in config.group["g"].service] == ["a"]
    assert dropped(result) == ["primitive db", "primitive fs"]


def test_clone_gets_no_more_instances_than_its_limit(run):
    clone = f'<clone id="c">{pairs("meta_attributes", clone__max=1)}{primitive("a")}</clone>'
    config, result = run(cib(clone, '<rsc_location rsc="c" node="n2" score="5"/>'))
    assert config.group["c"].nodes == ("n2",) and dropped(result) == ["clone-max"]


@pytest.mark.parametrize("hosts", ["", "n1 n2"])
def test_management_controller_is_not_used_for_several_nodes(run, hosts):
    device = primitive("ipmi", agent="stonith:fence_ipmilan", ip="bmc1", pcmk_host_list=hosts)
    config, _ = run(cib(device), is_valid=False)
    assert not config.fence


def test_node_name_is_the_plug_unless_the_device_is_a_management_controller(run):
    virsh = primitive("vm", agent="stonith:fence_virsh", pcmk_host_list="n2")
    config, _ = run(cib(DEVICES + virsh))
    assert (config.fence["vm"].nodes, config.fence["ipmi"].nodes) == ({"n2": "n2"}, {"n1": ""})


def test_fabric_fence_device_is_dropped(run):
    config, result = run(cib(primitive("san", agent="stonith:fence_brocade", pcmk_host_map="n1:1")))
    assert not config.fence and dropped(result) == ["primitive san"]


def test_reactions_that_pacemaker_did_not_have_are_reported(run):
    stop = '<operations><op id="s" name="stop" interval="0" on-fail="block"/></operations>'
    _, result = run(cib(DEVICES + primitive("a", stop)))
    changed = {note.subject for note in result.notes if note.kind is Kind.CHANGED}
    assert changed == {"stonith-enabled", "op s", "primitive a"}


@pytest.mark.parametrize(
    ("constraint", "imported"),
    [
        ('<rsc_order first="fs" then="db"/>', ["other"]),
        ('<rsc_order first="fs-clone" then="db"/>', ["other"]),
        ('<rsc_colocation rsc="db" with-rsc="fs-clone" score="INFINITY"/>', ["other"]),
        ('<rsc_colocation rsc="db" with-rsc="fs-clone" score="50"/>', ["db", "app", "other"]),
    ],
)
def test_groups_that_need_a_disabled_resource_are_dropped(run, constraint, imported):
    stopped = pairs("meta_attributes", target__role="Stopped")
    config, _ = run(
        cib(
            f'<clone id="fs-clone">{stopped}{primitive("fs")}</clone>'
            + "".join(map(primitive, ("db", "app", "other"))),
            constraint + '<rsc_order first="db" then="app"/>'
            '<rsc_colocation rsc="other" with-rsc="app" score="5"/>',
        )
    )
    assert {*config.group} == {*imported}


def stacked(first, then, score="INFINITY"):
    colocation = f'<rsc_colocation rsc="{then}" with-rsc="{first}" score="{score}"/>'
    return f'{colocation}<rsc_order first="{first}" then="{then}"/>'


@pytest.mark.parametrize(
    ("constraints", "groups"),
    [
        (stacked("b", "a") + stacked("c", "b"), ["cba"]),
        (stacked("a", "b") + stacked("a", "c") + '<rsc_order first="c" then="b"/>', ["acb"]),
        (stacked("a", "b") + stacked("b", "c", 100), ["ab", "c"]),
        (stacked("a", "c") + stacked("a", "b", 0) + stacked("b", "c", 0), ["a", "b", "c"]),
    ],
)
def test_colocated_and_ordered_resources_form_one_group(run, constraints, groups):
    config, result = run(cib("".join(map(primitive, "abc")), constraints))
    assert ["".join(s.name for s in group.service) for group in config.group.values()] == groups
    assert result.is_complete


def test_merged_group_keeps_the_locations_and_the_position_of_the_vip(run):
    vip = primitive("ip", agent="ocf:heartbeat:IPaddr2", ip="10.0.0.100", cidr_netmask=24)
    locations = (
        '<rsc_location rsc="b" node="n1" score="-INFINITY"/>'
        '<rsc_location rsc="ip" node="n3" score="5"/>'
    )
    constraints = stacked("a", "ip") + stacked("ip", "b") + locations
    (group,) = run(cib(primitive("a") + vip + primitive("b"), constraints))[0].group.values()
    assert (group.nodes, group.prefer, len(group.vips)) == (("n2", "n3"), {"n3": 5}, 1)
    assert [service.after_vips for service in group.service] == [False, True]


@pytest.mark.parametrize("is_fenced", [False, True])
def test_failover_time_and_warnings_are_reported(run, is_fenced):
    stop = '<operations><op name="stop" interval="0" timeout="90"/></operations>'
    _, result = run(cib(primitive("a", stop), stonith__enabled=is_fenced), is_valid=not is_fenced)
    (note,) = (note for note in result.notes if note.kind is Kind.FAILOVER)
    assert "107 s" in note.text
    # Fencing does not replace the wait if all nodes have lost their power (rule 26.8).
    assert "100 s" in note.text and 'stop_within = "100s"' in result.text
    warnings = {note.text for note in result.notes if note.kind is Kind.WARNING}
    assert warnings and warnings == {issue.text for issue in parse(result.text).warnings}


def test_value_stored_with_cibsecret_must_be_supplied(run):
    config, result = run(cib(primitive("a", password="lrm://", dsn="lrm://")), is_valid=False)
    assert set(config.group["a"].service[0].secrets) == {"password", "dsn"}
    assert not result.secrets and "lrm://" not in result.text


@pytest.mark.parametrize(("name", "notes"), [("cli-prefer-a", 1), ("a-on-n2", 0)])
def test_constraint_of_a_manual_move_gets_a_note(run, name, notes):
    _, result = run(cib(primitive("a"), f'<rsc_location id="{name}" rsc="a" node="n2" score="9"/>'))
    assert sum(name in note.subject for note in result.notes) == notes
