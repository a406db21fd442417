"""What the shims answer: the commands of Pacemaker that resource agents call, served by hamgr.

Served is what the agents of Debian 12 use, spelt as Pacemaker 2.1.5 spells it (its tools' --help
and output); everything else is an error in words, never a silent success. Exit statuses are those
of Pacemaker's crm_exit_t.
"""

import re
from collections.abc import Callable
from typing import NamedTuple
from xml.sax.saxutils import quoteattr

from hamgr.attributes.store import (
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
from hamgr.drivers.ocf.peers import ClusterTopology, node_id
from hamgr.model.types import NodeName

OK, UNSUPPORTED, USAGE, NO_SUCH = 0, 3, 64, 105
"""CRM_EX_OK, _UNIMPLEMENT_FEATURE, _USAGE, _NOSUCH."""
VERSION = "2.1.5"
"""Version of Pacemaker that is answered for: ocf_local_nodename asks crm_node above 1.1.8 only,
and takes `uname -n` otherwise, which need not be the node's name."""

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
_NVPAIR = re.compile(r"//nvpair\[@name=(['\"])(?P<name>[^'\"]+)\1\]$")


class CommandOutput(NamedTuple):
    """What a command prints, and its exit status."""

    code: int = OK
    out: str = ""
    err: str = ""


class Invocation(NamedTuple):
    """A command's options: the last of each counts, as in GLib."""

    given: dict[str, str]
    resource: str
    """OCF_RESOURCE_INSTANCE of whoever asks."""

    def has(self, key: str) -> bool:
        """Whether an option was given."""
        return key in self.given

    def get(self, key: str, default: str = "") -> str:
        """Return an option's value."""
        return self.given.get(key, default)


class CommandHandler:
    """Answers for one node."""

    def __init__(
        self,
        node: NodeName,
        attributes: Attributes,
        peers: Callable[[], ClusterTopology],
        agents: Callable[[], Agents],
    ) -> None:
        self._node, self._attributes = node, attributes
        self._peers, self._agents = peers, agents
        self.commands: dict[str, Callable[[tuple[str, ...], str], CommandOutput]] = {
            "crm_attribute": self._serve(ATTRIBUTE, self._crm_attribute),
            "crm_master": self._serve(ATTRIBUTE, self._crm_master),
            "attrd_updater": self._serve(UPDATER, self._attrd_updater),
            "crm_node": self._serve(NODE, self._crm_node),
            "crm_mon": self._serve(MON, self._crm_mon),
            "crm_resource": self._serve(RESOURCE, self._crm_resource),
            "cibadmin": self._serve(CIBADMIN, self._cibadmin),
            "pacemakerd": self._serve(options.table("version,$"), self._pacemakerd),
            **{name: self._refuse(instead) for name, instead in _REFUSED.items()},
        }

    def answer(self, resource: str, name: str, arguments: tuple[str, ...]) -> CommandOutput:
        """Answer one command; whatever is wrong with it is said in words."""
        if name not in self.commands:
            return CommandOutput(USAGE, "", f"{name}: hamgr serves no such command\n")
        try:
            code, out, err = self.commands[name](arguments, resource)
        except options.UsageError as error:
            code, out, err = USAGE, "", f"{error}: hamgr serves no such option"
        except InvalidAttributeError as error:
            code, out, err = USAGE, "", str(error)
        return CommandOutput(code, out, f"{name}: {err}\n" if err else "")

    def _serve(
        self, known: options.Table, served: Callable[[Invocation], CommandOutput]
    ) -> Callable[[tuple[str, ...], str], CommandOutput]:
        def answer(arguments: tuple[str, ...], resource: str) -> CommandOutput:
            asked = Invocation(
                {one.key: one.value for one in options.read(known, arguments)}, resource
            )
            if asked.has("version") and served != self._pacemakerd:
                return self._pacemakerd(asked)
            return served(asked)

        return answer

    def _refuse(self, instead: str) -> Callable[[tuple[str, ...], str], CommandOutput]:
        return lambda arguments, resource: CommandOutput(UNSUPPORTED, "", instead)

    def _crm_master(self, asked: Invocation) -> CommandOutput:
        """Is `crm_attribute --promotion`, with the resource as an option of its own."""
        promotion = asked.get("resource") or asked.resource
        return self._crm_attribute(
            Invocation({**asked.given, "promotion": promotion}, asked.resource)
        )

    def _crm_attribute(self, asked: Invocation) -> CommandOutput:
        name = _attribute_name(asked)
        if not name or asked.has("pattern") or asked.has("utilization"):
            return CommandOutput(
                USAGE,
                "",
                "hamgr serves --name and --promotion only: it has no "
                "patterns, and places by no utilization",
            )
        lifetime, node = self._scope(asked)
        if name == "standby" and asked.has("update"):
            return CommandOutput(
                UNSUPPORTED, "", "no agent can put a node in standby; use `hamgr standby NODE`"
            )
        if asked.has("update"):
            self._attributes.set(node, name, asked.get("update"), lifetime)
        elif asked.has("delete"):
            self._attributes.set(node, name, None, lifetime)
        else:
            return self._value(asked, node, name, lifetime)
        return CommandOutput()

    def _scope(self, asked: Invocation) -> tuple[Lifetime, NodeName]:
        """Return where a value lives, as crm_attribute chooses: promotion scores until a reboot,
        what names neither a node nor a lifetime in the options of the cluster."""
        kind, lifetime = asked.get("type"), asked.get("lifetime")
        node = asked.get("node") or self._node
        if kind == "status" or (not lifetime and asked.has("promotion")):
            return Lifetime.REBOOT, node
        if lifetime in ("reboot", "status"):
            return Lifetime.REBOOT, node
        if kind == "nodes" or lifetime or (not kind and asked.has("node")):
            return Lifetime.FOREVER, node
        return Lifetime.FOREVER, CLUSTER

    def _value(
        self, asked: Invocation, node: NodeName, name: str, lifetime: Lifetime
    ) -> CommandOutput:
        value = self._attributes.get(node, name, lifetime)
        if value is None and not asked.has("default"):
            return CommandOutput(
                NO_SUCH, "", "Error performing operation: No such device or address"
            )
        shown = asked.get("default") if value is None else value
        scope = {CLUSTER: "crm_config"}.get(
            node, "status" if lifetime is Lifetime.REBOOT else "nodes"
        )
        quiet = asked.has("quiet")
        return CommandOutput(
            OK, f"{shown}\n" if quiet else f"scope={scope}  name={name} value={shown}\n"
        )

    def _attrd_updater(self, asked: Invocation) -> CommandOutput:
        """Values are set at once: a --delay has no effect. So has --private, which keeps a value
        out of Pacemaker's information base, but not from the other nodes."""
        name, node = asked.get("name"), asked.get("node") or self._node
        if not name:
            return CommandOutput(USAGE, "", "--name is needed")
        if asked.has("query"):
            nodes = (
                self._attributes.nodes_with(name, Lifetime.REBOOT) if asked.has("all") else (node,)
            )
            return self._values(name, nodes)
        if not asked.has("update") and not asked.has("delete"):
            return CommandOutput(USAGE, "", "one of --update, --delete and --query is needed")
        self._attributes.set(
            node, name, None if asked.has("delete") else asked.get("update"), Lifetime.REBOOT
        )
        return CommandOutput()

    def _values(self, name: str, nodes: tuple[NodeName, ...]) -> CommandOutput:
        values = [(node, self._attributes.get(node, name, Lifetime.REBOOT)) for node in nodes]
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

    def _crm_node(self, asked: Invocation) -> CommandOutput:
        """Of several questions, the last is answered: `crm_node -l -p` gives the partition."""
        peers, question = self._peers(), next(reversed(asked.given), "")
        match question:
            case "name":
                return CommandOutput(OK, f"{self._node}\n")
            case "list":
                return CommandOutput(
                    OK,
                    "".join(
                        f"{node_id(peers, node)} {node} "
                        f"{'member' if node in peers.online else 'lost'}\n"
                        for node in peers.nodes
                    ),
                )
            case "partition":
                return CommandOutput(OK, " ".join(peers.online) + "\n")
            case "quorum":
                return CommandOutput(OK, f"{int(peers.quorate)}\n")
            case "cluster-id":
                return CommandOutput(OK, f"{node_id(peers, self._node)}\n")
            case "name-for-id":
                named = {str(node_id(peers, node)): node for node in peers.nodes}
                if node := named.get(asked.get(question)):
                    return CommandOutput(OK, f"{node}\n")
                return CommandOutput(NO_SUCH, "", f"no node has the id {asked.get(question)}")
        return CommandOutput(USAGE, "", "one of -n, -l, -p, -q, -i and -N is needed")

    def _crm_mon(self, asked: Invocation) -> CommandOutput:
        if not asked.has("as-xml") and asked.get("output-as") != "xml":
            return CommandOutput(
                UNSUPPORTED, "", "hamgr prints XML only; people use `hamgr status`"
            )
        return CommandOutput(OK, xml(self._peers(), self._agents(), "crm_mon -1 --output-as=xml"))

    def _crm_resource(self, asked: Invocation) -> CommandOutput:
        name = asked.get("resource") or asked.resource
        if asked.has("ban"):
            # pgsql bans a node whose data is newer than the new primary's, and tries for a day.
            node = asked.get("node") or self._node
            self._attributes.set(node, SCORE_PREFIX + name, f"-{INFINITY}", Lifetime.REBOOT)
            return CommandOutput()
        if asked.has("locate"):
            return self._located(name, asked.has("quiet"))
        return CommandOutput(UNSUPPORTED, "", "hamgr serves --locate and --ban only")

    def _located(self, name: str, quiet: bool) -> CommandOutput:
        replicas = next(
            (
                self._peers().of(*key)
                for key in self._agents()
                if instance_name(*key) == name.partition(":")[0]
            ),
            None,
        )
        if replicas is None:
            return CommandOutput(NO_SUCH, "", f"resource {name} is not known")
        if not replicas.active:
            return CommandOutput(OK, "", f"resource {name} is NOT running")
        return CommandOutput(
            OK,
            "".join(
                f"{node}\n"
                if quiet
                else f"resource {name} is running on: {node} "
                f"{'Promoted' if node in replicas.promoted else ''}\n"
                for node in replicas.active
            ),
        )

    def _cibadmin(self, asked: Invocation) -> CommandOutput:
        """Of the information base, rabbitmq-cluster asks for one attribute of every node."""
        match = _NVPAIR.search(asked.get("xpath"))
        if match is None:
            return CommandOutput(
                UNSUPPORTED,
                "",
                "hamgr has no cluster information base; it serves "
                "--query --xpath \"...//nvpair[@name='NAME']\" only",
            )
        name, online = match["name"], self._peers().online
        nodes = self._attributes.nodes_with(name, Lifetime.REBOOT)
        if "@crmd='online'" in asked.get("xpath"):
            nodes = tuple(node for node in nodes if node in online)
        values = [self._attributes.get(node, name, Lifetime.REBOOT) or "" for node in nodes]
        lines = [
            f"  <nvpair id={quoteattr(f'status-{node}-{name}')} name={quoteattr(name)} "
            f"value={quoteattr(value)}/>\n"
            for node, value in zip(nodes, values, strict=True)
        ]
        if not lines:
            return CommandOutput(
                NO_SUCH, "", "Call cib_query failed (-6): No such device or address"
            )
        return CommandOutput(OK, "<xpath-query>\n" + "".join(lines) + "</xpath-query>\n")

    def _pacemakerd(self, asked: Invocation) -> CommandOutput:
        if not asked.has("version"):
            return CommandOutput(UNSUPPORTED, "", "hamgr runs instead of Pacemaker")
        return CommandOutput(
            OK, f"Pacemaker {VERSION}\n(answered by hamgr, with feature set {FEATURE_SET})\n"
        )


_REFUSED = {
    "crm_failcount": "hamgr counts failures itself; see `hamgr status`",
    "crm_simulate": "hamgr answers no simulations; see `hamgr simulate`",
    "crm_standby": "no agent can put a node in standby; use `hamgr standby NODE`",
    "crm_ticket": "hamgr knows no tickets",
    "stonith_admin": "no agent can fence a node: hamgr does, as its groups are configured",
}


def _attribute_name(asked: Invocation) -> str:
    """Return the attribute that is meant: for promotion scores, of the resource that asks."""
    if asked.has("promotion"):
        resource = asked.get("promotion") or asked.resource
        return SCORE_PREFIX + resource.partition(":")[0] if resource else ""
    return asked.get("name")
