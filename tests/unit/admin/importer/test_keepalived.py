"""The translation of keepalived.conf."""

import os
import re
from pathlib import Path

import pytest
from click.testing import CliRunner
from hypothesis import given, settings
from hypothesis import strategies as st

from hamgr.admin.importer.draft import Options
from hamgr.admin.importer.keepalived.translate import translate
from hamgr.admin.importer.notes import InputError, Kind
from hamgr.admin.provision.config_text import NodeEntry
from hamgr.cli.main import main
from hamgr.config.load import parse
from hamgr.model.types import SECOND

pytestmark = pytest.mark.quick


GUIDE = Path(__file__).resolve().parents[4] / "docs/how-to/migrate-from-keepalived.md"
OPTIONS = Options(
    nodes=[NodeEntry("a", ("10.0.0.1",)), NodeEntry("b", ("10.0.0.2",))], zookeeper=["zk"]
)


def instance(*lines, name="VI_1", vip="10.0.0.100/24"):
    body = "".join(f"{line}\n" for line in lines)
    return f"vrrp_instance {name} {{\n{body}virtual_ipaddress {{\n{vip}\n}}\n}}\n"


@pytest.fixture
def run(tmp_path):
    def run(*texts, options=OPTIONS):
        paths = [tmp_path / f"{number}.conf" for number in range(len(texts))]
        for path, text in zip(paths, texts, strict=True):
            path.write_text(text)
        result = translate(paths, options)
        return parse(result.text).config, result

    return run


def lines_with(result, kind):
    return sorted({note.location.line for note in result.notes if note.kind is kind})


def test_priorities_and_interfaces_of_the_nodes_are_merged(run):
    config, result = run(
        instance("interface eth0", "priority 50"),
        instance("interface ens3", "priority 150", "preempt_delay 300", name="other"),
    )
    (group,) = config.group.values()
    assert group.nodes == ("b", "a") and group.prefer == {"b": 150, "a": 50}
    assert group.failback_after == 300 * SECOND
    assert [group.vips[0].interface.on(node) for node in "ab"] == ["eth0", "ens3"]
    assert result.is_complete


@pytest.mark.parametrize(("state", "failback"), [("BACKUP", None), ("MASTER", 0)])
def test_nopreempt_applies_only_to_a_backup(run, state, failback):
    config, _ = run(instance(f"state {state}", "nopreempt"))
    assert config.group["vi_1"].failback_after == failback


def test_sync_group_moves_its_instances_together(run):
    config, _ = run(
        "vrrp_sync_group G {\ngroup {\nA\nB\n}\nnotify '/bin/tell me'\n}\n"
        + instance(name="A")
        + instance(name="B", vip="fd00::1/64 dev eth1")
    )
    (group,) = config.group.values()
    assert [str(vip.address) for vip in group.vips] == ["10.0.0.100/24", "fd00::1/64"]
    assert group.service[0].settings.promote == ("/bin/tell", "me", "GROUP", "G", "MASTER", "0")


def test_tracking_becomes_checks(run):
    config, _ = run(
        'vrrp_script s {\nscript "pgrep -x a#b"\nweight -5\nuser nobody\n}\n'
        + instance(
            "track_script {", "s weight 7", "}", "track_interface {", "e1", "e2 weight -3", "}"
        )
    )
    group, script = config.group["vi_1"], config.check["s"]
    assert script.command[:3] == ("/usr/sbin/runuser", "-u", "nobody")
    assert script.command[-1] == "a#b" and (script.weight, script.fall, script.rise) == (7, 1, 1)
    assert [link.on("a") for link in group.track_interfaces] == ["e1"]
    assert [config.check[name].weight for name in group.track_checks] == [7, -3]


def test_routes_rules_and_virtual_mac(run):
    config, result = run(
        instance(
            *("virtual_routes {", "default via 10.0.0.254 table 7", "blackhole 10.9.0.0/16", "}"),
            *("virtual_rules {", "from 10.0.0.100 lookup 7", "}"),
            *("use_vmac", "virtual_router_id 51"),
        )
    )
    group = config.group["vi_1"]
    assert [(str(route.destination), route.table) for route in group.routes] == [("0.0.0.0/0", 7)]
    assert group.rules[0].table == 7 and group.virtual_mac == "00:00:5e:00:01:33"
    assert lines_with(result, Kind.DROPPED) == [4]


def test_unknown_directives_are_reported_at_any_depth_without_their_values(run):
    _, result = run(
        "future 1\nglobal_defs {\nnovel x\n}\n"
        + instance("strange", "authentication {", "auth_pass hunter2", "}")
    )
    assert lines_with(result, Kind.DROPPED) == [1, 3, 6]
    assert "hunter2" not in result.text + str(result.notes)


def test_setting_that_differs_between_nodes_is_reported(run):
    _, result = run(instance("notify_master /bin/a"), instance("notify_master /bin/b"))
    assert [n.location.file[-6:] for n in result.notes if n.kind is Kind.DROPPED] == ["1.conf"]


def test_conditions_parameters_sequences_and_includes_are_expanded(run, tmp_path):
    (tmp_path / "conf.d").mkdir()
    (tmp_path / "conf.d/vips.inc").write_text("~SEQ(N, 1, 3) ${NET}.10$N\n")
    config, result = run(
        "$NET=10.0.0\n$HEAD= \\\n@a priority 1 \\\n@^a priority 2\n"
        + instance("$HEAD", "@c nopreempt", vip="include /etc/keepalived/conf.d/*.{inc,x}")
    )
    group = config.group["vi_1"]
    assert [str(vip.address.ip)[-3:] for vip in group.vips] == ["101", "102", "103"]
    assert group.prefer == {"a": 1, "b": 2}
    assert lines_with(result, Kind.DROPPED) == [7]


def test_unicast_addresses_identify_the_nodes(run):
    text = "global_defs {\nrouter_id LB1\n}\n" + instance(
        "unicast_src_ip 10.0.0.1", "unicast_peer {", "10.0.0.2", "}"
    )
    config, _ = run(text, options=Options(zookeeper=["zk"]))
    nodes = {name: str(node.addresses[0]) for name, node in config.node.items()}
    assert nodes == {"lb1": "10.0.0.1", "node2": "10.0.0.2"}


def test_missing_addresses_are_marked(tmp_path):
    (tmp_path / "k.conf").write_text(instance())
    result = CliRunner().invoke(main, ["import", "keepalived", str(tmp_path / "k.conf")])
    assert result.exit_code == 2 and result.stdout.count("MISSING") == 2


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("\ninclude 0.conf\n", 2),
        ("include missing.conf\n", 1),
        ("include fifo\n", 1),
        ("a {\nb\n", 2),
        ("a\n}\n", 2),
        ('a\nb "c\n', 2),
        ("$A=${A}${A}\nx $A\n", 2),
        ("~SEQ(A, 999999999) ~SEQ(B, 999999999) x\n", 1),
        ("a {\n" * 100 + "}\n" * 100, 34),
        (instance("priority high"), 2),
        (instance("priority"), 2),
    ],
)
def test_malformed_input_gets_a_located_error(run, tmp_path, text, line):
    os.mkfifo(tmp_path / "fifo")
    with pytest.raises(InputError) as error:
        run(text)
    assert error.value.location == (str(tmp_path / "0.conf"), line)


TOKENS = """
vrrp_instance vrrp_sync_group group vrrp_script script track_script track_interface weight
virtual_ipaddress virtual_routes virtual_rules notify notify_master use_vmac priority via table dev
virtual_server real_server HTTP_GET url path status_code TCP_CHECK connect_port sorry_server lb_algo
interface advert_int 10.0.0.9 ::1 a -1 0 80 1e9 nan "" "'" \x1b[2J @a $A= $A
"""
LINES = st.lists(st.sampled_from(TOKENS.split()), min_size=1, max_size=4).map(" ".join)
BLOCKS = st.recursive(
    LINES,
    lambda inner: st.builds(
        "{} {{\n{}\n}}".format, LINES, st.lists(inner, max_size=4).map("\n".join)
    ),
)


@pytest.mark.ci
@settings(max_examples=60, deadline=None, derandomize=True)
@given(st.lists(BLOCKS, max_size=3))
def test_arbitrary_input_causes_no_other_exception(tmp_path_factory, blocks):
    path = tmp_path_factory.getbasetemp() / "arbitrary.conf"
    path.write_text(instance(*blocks) + "\n".join(blocks))
    try:
        result = translate([path], OPTIONS)
    except InputError:
        return
    assert "\x1b" not in result.text + "".join(map(str, result.notes))


def test_guide_shows_the_real_result_and_init_accepts_it(tmp_path, monkeypatch):
    source, result, notes = re.findall(
        r"^```(?:text|toml)\n(.*?)^```", GUIDE.read_text(), re.M | re.S
    )
    monkeypatch.chdir(tmp_path)
    Path("keepalived.conf").write_text(source)
    nodes = "--name web --node n1=10.0.0.11 --node n2=10.0.0.12 --witness n3=10.0.0.13"
    imported = CliRunner().invoke(
        main, f"import keepalived keepalived.conf keepalived.conf {nodes}"
    )
    assert (imported.exit_code, imported.stdout, imported.stderr) == (0, result, notes)
    Path("imported.toml").write_text(result)
    created = CliRunner().invoke(main, "init --from-file imported.toml --as n1 --root node")
    assert created.exit_code == 0, created.output
    assert len(parse(Path("node/etc/hamgr/hamgr.toml").read_text()).config.cluster.zookeeper) == 3


VIRTUAL_SERVER = """virtual_server 10.0.0.100 80 {
lb_algo lc
delay_loop 6
real_server 10.0.1.1 8080 {
HTTP_GET {
url {
path /health
digest 1234
}
retry 2
}
}
real_server 10.0.1.2 8080
real_server 10.0.1.3 8080 {
weight 0
}
}
virtual_server 10.0.0.100 53 {
protocol UDP
real_server 10.0.1.1 53
}
"""


def test_virtual_server_becomes_a_proxy_that_its_vip_follows(run):
    config, result = run(VIRTUAL_SERVER + instance())
    (constraint,) = config.group["vi_1"].colocate_with
    (proxy,) = config.group[constraint.group].service
    settings, check = proxy.settings, proxy.settings.health_check
    assert (settings.listen, settings.algorithm) == ("10.0.0.100:80", "least-connections")
    assert settings.backends.addresses == ("10.0.1.1:8080", "10.0.1.2:8080")
    assert (check.path, check.interval, check.fall) == ("/health", 6 * SECOND, 3)
    assert lines_with(result, Kind.DROPPED) == [8, 18]


def test_sync_group_can_list_its_instances_on_one_line(run):
    instances = instance(name="A") + instance(name="B", vip="10.0.0.101/24")
    config, result = run("vrrp_sync_group G {\ngroup { A B }\n}\n" + instances)
    assert [len(group.vips) for group in config.group.values()] == [2] and result.is_complete


@pytest.mark.parametrize(
    ("line", "kind"),
    [
        ("track_interface eth1", Kind.DROPPED),
        ("track_interface { eth1 eth2 }", Kind.DROPPED),
        ("unicast_peer { 10.0.0.2 min_ttl 255 }", Kind.DROPPED),
        ("priority 100 200", Kind.DROPPED),
        ("dont_track_primary", Kind.CHANGED),
    ],
)
def test_ignored_argument_or_setting_is_reported(run, line, kind):
    assert 2 in lines_with(run(instance(line))[1], kind)


def test_only_one_of_the_fault_and_stop_scripts_is_used(run):
    config, result = run(instance("notify_fault /bin/fault", "notify_stop /bin/stop"))
    assert config.group["vi_1"].service[0].settings.demote == ("/bin/fault",)
    assert lines_with(result, Kind.DROPPED) == [3]


def tracked(command):
    return f'vrrp_script s {{\nscript "{command}"\n}}\n' + instance("track_script { s }")


def test_shell_syntax_in_a_script_is_reported(run):
    assert 2 in lines_with(run(tracked("test -f /down && exit 1"))[1], Kind.CHANGED)
    assert 2 not in lines_with(run(tracked("sh -c 'test -f /down && exit 1'"))[1], Kind.CHANGED)


@pytest.mark.parametrize(
    "command",
    [
        "/usr/bin/mysqladmin -uroot -phunter2 ping",
        "curl -u admin:hunter2 http://localhost/",
        "curl http://admin:hunter2@localhost/",
        "redis-cli -a hunter2 ping",
        "PGPASSWORD=hunter2 psql",
        "/bin/check --password hunter2",
    ],
)
def test_command_with_a_password_moves_to_a_secret_script(run, command):
    config, result = run(tracked(command))
    assert "hunter2" not in result.text + str(result.notes)
    assert command in result.secrets[Path(config.check["s"].command[1]).name]


def test_port_is_not_taken_for_a_password(run):
    assert not run(tracked("mysqladmin -P3306 ping"))[1].secrets


def test_result_without_zookeeper_can_be_checked_before_init(run, tmp_path):
    nodes = [*OPTIONS.nodes, NodeEntry("c", ("10.0.0.3",), witness=True)]
    text, file = run(instance(), options=Options(nodes=nodes))[1].text, tmp_path / "new.toml"

    def check(content):
        file.write_text(content)
        return CliRunner().invoke(main, ["config", "check", "--before-init", str(file)])

    assert check(text).exit_code == 0
    invalid, line = check(text + "colour = 1\n"), text.count("\n") + 1
    assert invalid.exit_code == 1 and f"{file}:{line}:" in invalid.stdout
    assert check("[").exit_code == 1
