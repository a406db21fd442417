"""Emulates the Pacemaker commands that resource agents call, such as crm_attribute.

Only the options that the resource agents of Debian 12 use are supported. Syntax, output and exit
statuses (crm_exit_t) match Pacemaker 2.1.5. Anything else fails with an error message.

Unlike Pacemaker, the commands neither store nor print a value that could end a quoted string.
Resource agents pass values to `eval` and into SQL statements.
"""

import re
from collections.abc import Callable
from typing import NamedTuple

from hamgr.adapters.attributes.store import (
    CLUSTER,
    INFINITY,
    SCORE_PREFIX,
    Attributes,
    InvalidAttributeError,
    Lifetime,
)
from hamgr.drivers.ocf import options
from hamgr.drivers.ocf.agent import instance_name
from hamgr.drivers.ocf.crm_mon import Agents, xml
from hamgr.drivers.ocf.environment import FEATURE_SET
from hamgr.drivers.ocf.quoting import quoted
from hamgr.model.topology import ClusterTopology
from hamgr.model.types import MILLISECOND, SECOND, Duration, NodeName

OK = 0
"""CRM_EX_OK."""
UNSUPPORTED = 3
"""CRM_EX_UNIMPLEMENT_FEATURE."""
USAGE = 64
"""CRM_EX_USAGE."""
NO_SUCH = 105
"""CRM_EX_NOSUCH."""
VERSION = "2.1.5"
"""The Pacemaker version to report. ocf_local_nodename uses crm_node only above version 1.1.8, and
otherwise `uname -n`, which may differ from the node name.
"""

ATTRIBUTE = options.table(
    "name=,n,attr-name node=,N,uname,U lifetime=,l type=,t update=,v,attr-value "
    "query,G,get-value delete,D,delete-attr default=,d promotion?,p set-name=,s id=,i,attr-id "
    "resource=,r utilization,z pattern=,P quiet,q,Q verbose,V version,$"
)
UPDATER = options.table(
    "name=,n update=,U,v,update-both,B query,Q delete,D node=,N all,A delay=,d set=,s,S "
    "lifetime=,l private,p quiet,q verbose,V version,$"
)
NODE = options.table(
    "name,n list,l partition,p quorum,q cluster-id,i name-for-id=,N quiet,Q verbose,V version,$"
)
MON = options.table("one-shot,1 as-xml,X inactive,r output-as= quiet,Q verbose,V version,$")
RESOURCE = options.table("resource=,r locate,W ban,B node=,N quiet,Q force,f verbose,V version,$")
CIBADMIN = options.table("query,Q xpath=,A verbose,V version,$")
_DELAY = re.compile(r"(\d{1,9})\s*([a-z]*)")
_DELAY_UNITS = {
    **dict.fromkeys(("ms", "msec"), MILLISECOND),
    **dict.fromkeys(("", "s", "sec"), SECOND),
    **dict.fromkeys(("m", "min"), 60 * SECOND),
    **dict.fromkeys(("h", "hr"), 3600 * SECOND),
}
"""The units of a duration (Pacemaker Explained, "Option Value Types")."""
_NVPAIR = re.compile(r"//nvpair\[@name=(['\"])(?P<name>[^'\"]+)\1\]$")
_UNSAFE = re.compile(r"""[$`"'\\\x00-\x1f\x7f]|^[^ ]* .*[*?[]""")
"""Quotes, expansions, control characters, and a file name pattern in a word of its own."""


class CommandOutput(NamedTuple):
    """The exit status, stdout and stderr of a command."""

    code: int = OK
    out: str = ""
    err: str = ""


class Invocation(NamedTuple):
    """The parsed options of a command. As in GLib, the last value of a repeated option wins."""

    options_by_key: dict[str, str]
    resource: str
    """OCF_RESOURCE_INSTANCE of the calling resource agent."""

    def has(self, key: str) -> bool:
        """Return whether an option was given."""
        return key in self.options_by_key

    def get(self, key: str, default: str = "") -> str:
        """Return the value of an option, or `default` if it was not given."""
        return self.options_by_key.get(key, default)


class CommandHandler:
    """Executes emulated commands against the local attributes and cluster topology."""

    def __init__(
        self,
        node: NodeName,
        attributes: Attributes,
        topology: Callable[[], ClusterTopology],
        agents: Callable[[], Agents],
        dampen: Callable[[str, Duration], None] = lambda name, delay: None,
    ) -> None:
        """`dampen` receives the time for which a change of a local attribute must last."""
        self._node = node
        self._attributes = attributes
        self._topology = topology
        self._agents = agents
        self._dampen = dampen
        self.commands: dict[str, Callable[[tuple[str, ...], str], CommandOutput]] = {
            "crm_attribute": self._with_options(ATTRIBUTE, self._crm_attribute),
            "crm_master": self._with_options(ATTRIBUTE, self._crm_master),
            "attrd_updater": self._with_options(UPDATER, self._attrd_updater),
            "crm_node": self._with_options(NODE, self._crm_node),
            "crm_mon": self._with_options(MON, self._crm_mon),
            "crm_resource": self._with_options(RESOURCE, self._crm_resource),
            "cibadmin": self._with_options(CIBADMIN, self._cibadmin),
            "pacemakerd": self._with_options(options.table("version,$"), self._pacemakerd),
            **{name: self._unsupported(message) for name, message in _UNSUPPORTED.items()},
        }

    def execute(self, resource: str, name: str, arguments: tuple[str, ...]) -> CommandOutput:
        """Execute a command on behalf of the OCF instance `resource`. Errors go to stderr."""
        if name not in self.commands:
            return CommandOutput(USAGE, "", f"{name}: hamgr does not emulate this command\n")
        try:
            code, out, err = self.commands[name](arguments, resource)
        except options.UsageError as error:
            code = USAGE
            out = ""
            err = f"{error} (in hamgr's emulation of this command)"
        except InvalidAttributeError as error:
            code = USAGE
            out = ""
            err = str(error)
        return CommandOutput(code, out, f"{name}: {err}\n" if err else "")

    def _with_options(
        self, known: options.Table, handler: Callable[[Invocation], CommandOutput]
    ) -> Callable[[tuple[str, ...], str], CommandOutput]:
        def execute(arguments: tuple[str, ...], resource: str) -> CommandOutput:
            call = Invocation(
                {option.key: option.value for option in options.read(known, arguments)}, resource
            )
            if call.has("version") and handler != self._pacemakerd:
                return self._pacemakerd(call)
            return handler(call)

        return execute

    def _unsupported(self, message: str) -> Callable[[tuple[str, ...], str], CommandOutput]:
        return lambda arguments, resource: CommandOutput(UNSUPPORTED, "", message)

    def _get(self, node: NodeName, name: str, lifetime: Lifetime) -> str | None:
        """Return an attribute for a resource agent. Raises InvalidAttributeError if unsafe."""
        value = self._attributes.get(node, name, lifetime)
        return None if value is None else _safe(name, value)

    def _crm_master(self, call: Invocation) -> CommandOutput:
        """Translate crm_master to `crm_attribute --promotion RESOURCE`."""
        promotion = call.get("resource") or call.resource
        return self._crm_attribute(
            Invocation({**call.options_by_key, "promotion": promotion}, call.resource)
        )

    def _crm_attribute(self, call: Invocation) -> CommandOutput:
        name = _attribute_name(call)
        if not name or call.has("pattern") or call.has("utilization"):
            return CommandOutput(
                USAGE,
                "",
                "hamgr supports only --name and --promotion, not --pattern or --utilization",
            )
        lifetime, node = self._scope(call)
        if name == "standby" and call.has("update"):
            return CommandOutput(UNSUPPORTED, "", _UNSUPPORTED["crm_standby"])
        if call.has("update"):
            self._attributes.set(node, name, _safe(name, call.get("update")), lifetime)
        elif call.has("delete"):
            self._attributes.set(node, name, None, lifetime)
        else:
            return self._value(call, node, name, lifetime)
        return CommandOutput()

    def _named_node(self, call: Invocation) -> NodeName:
        """Return the node that --node names, or the local one.

        Case is ignored, as in Pacemaker. The pgsql agent converts all names to lower case.
        """
        name = call.get("node") or self._node
        nodes = (self._node, *self._topology().nodes)
        return next((node for node in nodes if node.lower() == name.lower()), name)

    def _scope(self, call: Invocation) -> tuple[Lifetime, NodeName]:
        """Return the lifetime and node that crm_attribute would choose.

        Promotion scores last until a reboot by default. Without a node and a lifetime, the
        attribute belongs to the cluster.
        """
        kind = call.get("type")
        lifetime = call.get("lifetime")
        node = self._named_node(call)
        if kind == "status" or (not lifetime and call.has("promotion")):
            return Lifetime.REBOOT, node
        if lifetime in ("reboot", "status"):
            return Lifetime.REBOOT, node
        if kind == "nodes" or lifetime or (not kind and call.has("node")):
            return Lifetime.FOREVER, node
        return Lifetime.FOREVER, CLUSTER

    def _value(
        self, call: Invocation, node: NodeName, name: str, lifetime: Lifetime
    ) -> CommandOutput:
        value = self._get(node, name, lifetime)
        if value is None and not call.has("default"):
            return CommandOutput(
                NO_SUCH, "", "Error performing operation: No such device or address"
            )
        text = call.get("default") if value is None else value
        if node == CLUSTER:
            scope = "crm_config"
        else:
            scope = "status" if lifetime is Lifetime.REBOOT else "nodes"
        quiet = call.has("quiet")
        return CommandOutput(
            OK, f"{text}\n" if quiet else f"scope={scope}  name={name} value={text}\n"
        )

    def _attrd_updater(self, call: Invocation) -> CommandOutput:
        """Emulate attrd_updater, ignoring --private.

        In Pacemaker, --private only keeps a value out of the CIB. Other nodes still see it.
        """
        name = call.get("name")
        node = self._named_node(call)
        if not name:
            return CommandOutput(USAGE, "", "--name is required")
        if call.has("query"):
            nodes = (
                self._attributes.nodes_with(name, Lifetime.REBOOT) if call.has("all") else (node,)
            )
            return self._values(name, nodes)
        if not call.has("update") and not call.has("delete"):
            return CommandOutput(USAGE, "", "one of --update, --delete and --query is required")
        delay = _DELAY.fullmatch(call.get("delay").strip().lower() or "0")
        if delay is None or delay[2] not in _DELAY_UNITS:
            return CommandOutput(USAGE, "", f"{call.get('delay')!r} is not a valid --delay")
        if node == self._node:
            self._dampen_for(call, name, int(delay[1]) * _DELAY_UNITS[delay[2]])
        self._attributes.set(
            node,
            name,
            None if call.has("delete") else _safe(name, call.get("update")),
            Lifetime.REBOOT,
        )
        return CommandOutput()

    def _dampen_for(self, call: Invocation, name: str, delay: Duration) -> None:
        """Dampen an attribute for at least the time that other nodes need to sample it too."""
        intervals = [
            agent.interval
            for key, agent in self._agents().items()
            if instance_name(*key) == call.resource
        ]
        self._dampen(name, max(delay, 2 * max(intervals, default=0)))

    def _values(self, name: str, nodes: tuple[NodeName, ...]) -> CommandOutput:
        values = [(node, self._get(node, name, Lifetime.REBOOT)) for node in nodes]
        lines = [
            f'name="{name}" host="{node}" value="{value}"\n'
            for node, value in values
            if value is not None
        ]
        if not lines:
            return CommandOutput(
                NO_SUCH, "", f"Could not query value of {name}: attribute does not exist"
            )
        return CommandOutput(OK, "".join(lines))

    def _crm_node(self, call: Invocation) -> CommandOutput:
        """Emulate crm_node. The last option wins, so `crm_node -l -p` prints the partition."""
        topology = self._topology()
        query = next(reversed(call.options_by_key), "")
        match query:
            case "name":
                return CommandOutput(OK, f"{self._node}\n")
            case "list":
                return CommandOutput(
                    OK,
                    "".join(
                        f"{topology.node_id(node)} {node} "
                        f"{'member' if node in topology.online else 'lost'}\n"
                        for node in topology.nodes
                    ),
                )
            case "partition":
                return CommandOutput(OK, " ".join(topology.online) + "\n")
            case "quorum":
                return CommandOutput(OK, f"{int(topology.quorate)}\n")
            case "cluster-id":
                return CommandOutput(OK, f"{topology.node_id(self._node)}\n")
            case "name-for-id":
                nodes_by_id = {str(topology.node_id(node)): node for node in topology.nodes}
                if node := nodes_by_id.get(call.get(query)):
                    return CommandOutput(OK, f"{node}\n")
                return CommandOutput(NO_SUCH, "", f"no node has the id {call.get(query)}")
        return CommandOutput(USAGE, "", "one of -n, -l, -p, -q, -i and -N is required")

    def _crm_mon(self, call: Invocation) -> CommandOutput:
        if not call.has("as-xml") and call.get("output-as") != "xml":
            return CommandOutput(
                UNSUPPORTED, "", "hamgr supports only XML output; use `hamgr status` instead"
            )
        return CommandOutput(
            OK, xml(self._topology(), self._agents(), "crm_mon -1 --output-as=xml")
        )

    def _crm_resource(self, call: Invocation) -> CommandOutput:
        name = call.get("resource") or call.resource
        if call.has("ban"):
            # The pgsql agent bans a node whose data is ahead of the new primary, and retries for a
            # day if the command fails.
            node = self._named_node(call)
            self._attributes.set(node, SCORE_PREFIX + name, f"-{INFINITY}", Lifetime.REBOOT)
            return CommandOutput()
        if call.has("locate"):
            return self._locate(name, call.has("quiet"))
        return CommandOutput(UNSUPPORTED, "", "hamgr supports only --locate and --ban")

    def _locate(self, name: str, quiet: bool) -> CommandOutput:
        locations = next(
            (
                self._topology().locate(*key)
                for key in self._agents()
                if instance_name(*key) == name.partition(":")[0]
            ),
            None,
        )
        if locations is None:
            return CommandOutput(NO_SUCH, "", f"resource {name} is not known")
        if not locations.active:
            return CommandOutput(OK, "", f"resource {name} is NOT running")
        return CommandOutput(
            OK,
            "".join(
                f"{node}\n"
                if quiet
                else f"resource {name} is running on: {node} "
                f"{'Promoted' if node in locations.promoted else ''}\n"
                for node in locations.active
            ),
        )

    def _cibadmin(self, call: Invocation) -> CommandOutput:
        """Emulate the query with which rabbitmq-cluster reads one attribute of all nodes."""
        match = _NVPAIR.search(call.get("xpath"))
        if match is None:
            return CommandOutput(
                UNSUPPORTED,
                "",
                "hamgr has no CIB and supports only --query --xpath \"...//nvpair[@name='NAME']\"",
            )
        name = match["name"]
        online = self._topology().online
        nodes = self._attributes.nodes_with(name, Lifetime.REBOOT)
        if "@crmd='online'" in call.get("xpath"):
            nodes = tuple(node for node in nodes if node in online)
        values = [self._get(node, name, Lifetime.REBOOT) or "" for node in nodes]
        lines = [
            f"  <nvpair id={quoted(f'status-{node}-{name}')} name={quoted(name)} "
            f"value={quoted(value)}/>\n"
            for node, value in zip(nodes, values, strict=True)
        ]
        if not lines:
            return CommandOutput(
                NO_SUCH, "", "Call cib_query failed (-6): No such device or address"
            )
        return CommandOutput(OK, "<xpath-query>\n" + "".join(lines) + "</xpath-query>\n")

    def _pacemakerd(self, call: Invocation) -> CommandOutput:
        if not call.has("version"):
            return CommandOutput(UNSUPPORTED, "", "hamgr supports only --version")
        return CommandOutput(
            OK, f"Pacemaker {VERSION}\n(emulated by hamgr, with feature set {FEATURE_SET})\n"
        )


_UNSUPPORTED = {
    "crm_failcount": "not supported; `hamgr status` shows failure counts",
    "crm_simulate": "not supported; use `hamgr explain`",
    "crm_standby": "resource agents cannot put a node in standby; use `hamgr standby NODE`",
    "crm_ticket": "hamgr does not support tickets",
    "stonith_admin": "resource agents cannot fence nodes; configure fencing in hamgr instead",
}


def _safe(name: str, value: str) -> str:
    """Return an attribute's value. Raises InvalidAttributeError if a shell could interpret it."""
    if _UNSAFE.search(value):
        raise InvalidAttributeError(
            f"the value of {name!r} is unsafe for a resource agent; remove quotes, backslashes, "
            "$, control characters and file name patterns from it"
        )
    return value


def _attribute_name(call: Invocation) -> str:
    """Return the attribute to access. With --promotion, it is the resource's score attribute."""
    if call.has("promotion"):
        resource = call.get("promotion") or call.resource
        return SCORE_PREFIX + resource.partition(":")[0] if resource else ""
    return call.get("name")
